"""Cgroup v1 and v2 detection, resource limits, CPU balancing and ID maps, without changing the host."""

import os
from contextlib import ExitStack
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.hardware import memory
from lxdnode.drivers.linux import cgroup, idmap, limits
from lxdnode.drivers.linux.cgroup import ContainerCgroups, Layout, Setting, detect
from lxdnode.drivers.linux.idmap import IdMapEntry, Range

V1 = Layout({name: Path("/cg", name) for name in ("cpu", "memory", "pids", "cpuset", "freezer")}, None, frozenset())
V2 = Layout({}, Path("/cg"), frozenset({"cpu", "memory", "pids", "cpuset"}))


def files(settings: list[Setting]) -> dict[str, str]:
    """Return the last value written to each file."""
    return {setting.file: setting.value for setting in settings}


# Cgroups


def test_missing_cgroups_are_an_error(tmp_path: Path) -> None:
    with pytest.raises(DriverError, match="No cgroups are mounted"):
        detect(tmp_path)


def test_cgroup_v2_is_detected(tmp_path: Path) -> None:
    (tmp_path / "cgroup.controllers").write_text("cpu memory pids\n")
    layout = detect(tmp_path)
    assert [layout.version(name) for name in ("memory", "pids", "freezer")] == [2, 2, None]
    assert layout.mounts() == {tmp_path}


def test_hybrid_layout_assigns_each_controller_one_version(tmp_path: Path) -> None:
    for name in ("memory", "cpu,cpuacct", "systemd", "unified"):
        (tmp_path / name).mkdir()
    (tmp_path / "cpu").symlink_to("cpu,cpuacct")
    (tmp_path / "unified/cgroup.controllers").write_text("memory hugetlb\n")
    layout = detect(tmp_path)
    assert [layout.version(name) for name in ("memory", "cpu", "cpuacct", "hugetlb", "pids")] == [1, 1, 1, None, None]
    assert len(layout.mounts()) == 4


def test_cgroups_are_found_through_monitor_descriptors(tmp_path: Path) -> None:
    layout = Layout({"memory": tmp_path / "memory"}, tmp_path / "unified", frozenset({"pids"}))
    assert ContainerCgroups(layout, os.getpid(), "top.").path("memory", "x") is None
    with ExitStack() as opened:
        for name in ("memory", "memory/outer/top.c1.ab", "unified/outer/top.c1.ab", "elsewhere/top.c2.cd"):
            (tmp_path / name).mkdir(parents=True)
            opened.callback(os.close, os.open(tmp_path / name, os.O_PATH))
        groups = ContainerCgroups(layout, os.getpid(), "top.")
    assert groups.name == "top.c1.ab"
    assert groups.path("memory", "x") == tmp_path / "memory/outer/top.c1.ab/x"
    assert groups.path("pids", "x") == tmp_path / "unified/outer/top.c1.ab/x"
    assert groups.path("cpu", "x") is None
    groups.write([Setting("cpu", "x", "1")])  # A missing controller is skipped.
    with pytest.raises(DriverError, match="Failed to set x to 1: No such file"):
        groups.write([Setting("pids", "x", "1")])


# Limits


@pytest.mark.parametrize(
    ("allowance", "priority", "shares", "period", "quota"),
    [
        (None, "", "1024", "100000", "-1"),
        (50, "", "524", "100000", "-1"),
        (100, "0", "1014", "100000", "-1"),
        ((25, 100), "", "1024", "100000", "25000"),
        ((200, 100), "5", "1019", "100000", "200000"),
        (0, "0", "14", "100000", "-1"),
    ],
)
def test_cpu_allowance_with_cgroup_v1(
    allowance: limits.Allowance | None, priority: str, shares: str, period: str, quota: str
) -> None:
    assert files(limits.cpu_time(V1, allowance, priority)) == {
        "cpu.shares": shares,
        "cpu.cfs_period_us": period,
        "cpu.cfs_quota_us": quota,
    }


def test_cpu_allowance_with_cgroup_v2() -> None:
    assert files(limits.cpu_time(V2, (25, 100), "")) == {"cpu.weight": "100", "cpu.max": "25000 100000"}
    assert files(limits.cpu_time(V2, None, "")) == {"cpu.weight": "100", "cpu.max": "max 100000"}


def test_memory_sizes_and_percentages() -> None:
    assert limits.memory_size("") is None
    assert limits.memory_size("64MiB") == 64 << 20
    assert limits.memory_size("30%") == memory.usable() * 30 // 100


def test_memory_limits_with_cgroup_v1_and_v2() -> None:
    hard = files(limits.memory(V1, 1000, False, "", "", 60))
    assert hard == {
        "memory.limit_in_bytes": "1000",
        "memory.soft_limit_in_bytes": "900",
        "memory.swappiness": "60",
    }
    soft = files(limits.memory(V1, 1000, True, "false", "", 60))
    assert soft == {
        "memory.limit_in_bytes": "-1",
        "memory.soft_limit_in_bytes": "1000",
        "memory.swappiness": "0",
    }
    assert files(limits.memory(V1, None, False, "", "3", 60))["memory.swappiness"] == "53"
    assert files(limits.memory(V2, 1000, False, "false", "", 60)) == {
        "memory.low": "0",
        "memory.max": "1000",
        "memory.swap.max": "0",
    }
    assert files(limits.memory(V2, 1000, True, "", "", 60)) == {
        "memory.low": "1000",
        "memory.max": "max",
        "memory.swap.max": "max",
    }


def test_memsw_limit_is_set_when_swap_accounting_exists(tmp_path: Path) -> None:
    (tmp_path / "memory.memsw.limit_in_bytes").touch()
    layout = Layout({"memory": tmp_path}, None, frozenset())
    written = limits.memory(layout, 1000, False, "", "", 60)
    assert [(setting.file.removeprefix("memory."), setting.value) for setting in written] == [
        ("memsw.limit_in_bytes", "-1"),  # Otherwise the new memory limit could exceed the old memory+swap limit.
        ("limit_in_bytes", "1000"),
        ("memsw.limit_in_bytes", "1000"),
        ("soft_limit_in_bytes", "900"),
        ("swappiness", "60"),
    ]


def test_disk_weight_is_set_only_if_supported() -> None:
    without = Layout({"blkio": Path("/cg")}, None, frozenset())
    assert limits.disk_weight(without, "3") == []
    assert files(limits.disk_weight(V2, "0")) == {"io.weight": "10"}
    assert files(limits.disk_weight(V2, "")) == {"io.weight": "100"}  # The kernel's default.
    assert files(limits.disk_weight(V2, "5")) == {"io.weight": "500"}


# CPUs


def test_cpu_list_parsing_and_rendering() -> None:
    assert limits.parse_cpus("0-2,5\n") == {0, 1, 2, 5}
    assert limits.render_cpus({10, 1, 2}) == "1,2,10"
    assert (
        limits.pinned_cpus("3", {1, 3}) is None
        and limits.pinned_cpus("1-1,4", {1, 3}) == {1}
        and limits.pinned_cpus("x", {1}) is None
    )
    assert limits.pinned_cpus("1-999999999", {0, 1, 2}) == {1, 2}  # Must not build a set of a billion.


@given(
    st.dictionaries(st.text("abc", min_size=1), st.sampled_from(["", "1", "2", "9", "0", "0-1", "3", "7", "x"])),
    st.sets(st.integers(0, 5), min_size=1),
)
def test_balancer_assigns_requested_number_of_available_cpus(asked: dict[str, str], available: set[int]) -> None:
    chosen = limits.balance_cpus(asked, available)
    assert chosen.keys() == asked.keys()
    for name, limit in asked.items():
        assert chosen[name] and chosen[name] <= available
        if limit.isdigit() and int(limit):
            assert len(chosen[name]) == min(int(limit), len(available))


def test_balancer_prefers_least_used_cpus() -> None:
    assert limits.balance_cpus({"a": "0-0", "b": "1", "c": "1"}, {0, 1, 2}) == {"a": {0}, "b": {1}, "c": {2}}


# ID maps


def test_host_range_requires_matching_subuid_and_subgid(tmp_path: Path) -> None:
    uids, gids = tmp_path / "subuid", tmp_path / "subgid"
    assert idmap.host_range(uids, gids) == Range(1_000_000, 1_000_000_000)
    uids.write_text("lxd:1:70000\nroot:5:10\nroot:100000:70000\n")
    assert idmap.host_range(uids, gids) is None
    gids.write_text("root:110000:70000\n")
    assert idmap.host_range(uids, gids) is None
    gids.write_text("root:100000:65536\n")
    assert idmap.host_range(uids, gids) == Range(100_000, 65_536)


def test_idmap_is_encoded_in_lxd_format() -> None:
    entries = Range(100, 10).full_map()
    text = idmap.encode(entries)
    assert text.startswith('[{"Isuid":true,"Isgid":false,"Hostid":100,"Nsid":0,"Maprange":10},')
    assert idmap.decode(text) == entries
    assert idmap.decode("[]") == idmap.decode("") == ()


def test_ids_are_translated_both_ways() -> None:
    entries = Range(100, 10).full_map()
    assert idmap.to_host(entries, 3, 0) == (103, 100)
    assert idmap.to_container(entries, 103, 99) == (3, 65534)
    assert idmap.to_host((), 3, 4) == (3, 4)
    with pytest.raises(DriverError, match="id 10 is outside"):
        idmap.to_host(entries, 10, 0)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("both 1", "invalid raw.idmap line both 1"),
        ("all 1 2", "invalid raw.idmap type all 1 2"),
        ("uid x 2", "invalid raw.idmap range x"),
        ("uid 5-3 2", "invalid raw.idmap range 5-3"),
        ("uid 1-3 2", "idmap ranges of different sizes uid 1-3 2"),
    ],
)
def test_invalid_raw_idmap_line_is_rejected(line: str, message: str) -> None:
    with pytest.raises(ValueError, match=f"^{message}$"):
        idmap.parse_raw(line)


@given(st.integers(0, 99), st.integers(1, 20), st.sampled_from(["both", "uid", "gid"]))
def test_raw_idmap_entry_changes_only_its_range(first: int, length: int, kind: str) -> None:
    whole = Range(1000, 100).full_map()
    line = f"{kind} 5000-{5000 + length - 1} {first}-{first + length - 1}"
    cut = idmap.insert(whole, idmap.parse_raw(line))
    for id in range(100):
        uid, gid = idmap.to_host(cut, id, id)
        inside = first <= id < first + length
        assert uid == (5000 + id - first if inside and kind != "gid" else 1000 + id)
        assert gid == (5000 + id - first if inside and kind != "uid" else 1000 + id)


def test_raw_idmap_host_id_must_be_outside_subid_range() -> None:
    with pytest.raises(ValueError, match="^Host id is in the range of subids"):
        idmap.insert(Range(1000, 100).full_map(), [IdMapEntry(True, False, 1050, 5, 1)])


@pytest.mark.parametrize("base", ["", "host"])
def test_leftover_is_removed_from_the_cgroup_of_init(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, base: str
) -> None:
    leftover = tmp_path / "memory" / base / "payload"
    (leftover / "inner").mkdir(parents=True)
    (tmp_path / "init").write_text(f"4:memory:/{base}\n0::/init.scope\n")
    monkeypatch.setattr(cgroup, "_INIT_CGROUPS", tmp_path / "init")
    cgroup.remove(Layout({"memory": tmp_path / "memory"}, None, frozenset()), ["payload"])
    assert not leftover.exists()


@pytest.mark.parametrize("new", [(), idmap.Range(200_000, 65536).full_map()], ids=["unshifted", "shifted"])
@pytest.mark.parametrize("number", [0, 999, 1000, 1001, 65535])
def test_map_between_two_shifts_keeps_the_owner_that_a_container_sees(new: idmap.IdMap, number: int) -> None:
    old = idmap.insert(idmap.Range(100_000, 65536).full_map(), idmap.parse_raw("uid 5 1000"))
    on_disk = idmap.to_host(old, number, number)
    shown = idmap.to_host(idmap.between(old, new), *on_disk)
    assert idmap.to_container(new, *shown) == (number, number)
