"""Live migration and failover of a virtual machine that writes to its disks, on an overlay network."""

import os
import signal
import socket
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.linux.inode_flags import is_no_cow, set_no_cow
from lxdnode.drivers.storage.btrfs import subvolumes
from tests.harness import failover, offsite, overlay_guests, vms
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.namespaces import run
from tests.harness.programs import patched_daemon
from tests.harness.programs.vm_phases import held_at, hold_phases
from tests.harness.servers import PREFIX
from tests.harness.vm_disks import check_disk, converted, raw_disk, root_image, unified_image, write_at
from tests.harness.vm_writer import ROOT_DISK, STATEFUL, Writer, volume_of

NAME = f"moving{os.getpid()}"
URL = f"/1.0/instances/{NAME}"
ADDRESS = "10.77.0.10"
NIC = {"type": "nic", "network": "shared", "name": "eth0"}


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    """Three members on btrfs. Instances run on m1 and m2, and are managed through m3."""
    members = Cluster(directory / "c", 3, PREFIX + "v")
    for member in members.members:
        member.program = patched_daemon(hold_phases)
    with failover.failover_cluster(members, image, failover.PATIENT):
        vms.enable_vms(members)
        members[3].lxc("cluster", "set", "m3", "scheduler.instance=manual")
        members[3].lxc(
            "network", "create", "shared", "--type=overlay", "ipv4.address=10.77.0.1/24", "ipv6.address=none"
        )
        yield members


@pytest.fixture(scope="module")
def writer(cluster: Cluster) -> Writer:
    api = cluster[3]
    api.lxc("storage", "volume", "create", "default", "data", "size=1GiB", "--type=block", "--target=m1")
    devices = ROOT_DISK | {
        "eth0": NIC | {"ipv4.address": ADDRESS},
        "data": {"type": "disk", "pool": "default", "source": "data", "io.bus": "virtio-blk"},
    }
    vms.launch(api, NAME, STATEFUL, devices, target="m1")
    started = Writer(api, NAME, ("/root/blocks", "/dev/vda"))
    started.start()
    return started


def sides(cluster: Cluster) -> tuple[Daemon, Daemon]:
    """Return the member that has the virtual machine, and the other one."""
    return (cluster[1], cluster[2]) if cluster[3].get(URL)["location"] == "m1" else (cluster[2], cluster[1])


def qemu_processes() -> set[int]:
    pids = set()
    for process in Path("/proc").glob("[0-9]*"):
        file = process / "comm"
        with suppress(OSError):
            if file.read_text().startswith("qemu") and NAME in file.with_name("cmdline").read_text().split("\0"):
                pids.add(int(file.parent.name))
    return pids


def data_volume(member: Daemon) -> list[Path]:
    return list(member.mounted.glob("storage-pools/default/custom/*data/root.img"))


def expect_only_copy(cluster: Cluster, writer: Writer, expected: Daemon | None) -> None:
    def is_clean() -> bool:
        other = sides(cluster)[1]
        assert not volume_of(other, NAME).exists() and not data_volume(other)
        assert not [file for member in cluster.members for file in member.directory.glob("notes/moves/*")]
        return len(qemu_processes()) == 1

    within(60, "one copy remains", is_clean)
    assert expected in (None, sides(cluster)[0])
    writer.check()
    assert cluster[3].get(URL)["status"] == "Running"


def planned(api: Daemon, member: Daemon, name: str) -> Any:
    rows = api.get(f"/1.0/cluster/members/{member.name}/evacuation")["instances"]
    return next(row for row in rows if row["name"] == name)


@pytest.mark.slow
@pytest.mark.extension("migration_vm_live")
def test_live_move_keeps_writes_and_connections(cluster: Cluster, writer: Writer) -> None:
    api = cluster[3]
    overlay_guests.launch(api, api.get("/1.0/images/aliases/bb")["target"], "client", "shared")
    client = overlay_guests.booted(api, "client", has_ipv6=False)
    vms.run(api, NAME, "setsid nc -l -p 7 -e cat </dev/null >/dev/null 2>&1 &")
    api.lxc("snapshot", NAME, "kept")
    api.lxc("storage", "volume", "snapshot", "default", "data", "kept")
    target = sides(cluster)[1]
    with client.open(socket.AF_INET, socket.SOCK_STREAM) as connection:
        connection.settimeout(scaled_timeout(60))
        within(60, "the guest listens", lambda: connection.connect_ex((ADDRESS, 7)) == 0)
        api.lxc("move", NAME, "--target", target.name, timeout=180)
        connection.sendall(b"!")
        assert connection.recv(1) == b"!"
    api.lxc("delete", "--force", "client")
    expect_only_copy(cluster, writer, target)
    assert len(list(target.mounted.glob(f"storage-pools/default/*snapshots/{NAME}/kept/root.img"))) == 1
    for disk in (volume_of(target, NAME) / "root.img", *data_volume(target)):
        assert disk.stat().st_blocks * 512 < 120 << 20
        assert is_no_cow(disk)


@pytest.mark.slow
@pytest.mark.extension("migration_stateful")
def test_stateful_stop_resumes_on_another_member(cluster: Cluster, writer: Writer) -> None:
    api = cluster[3]
    target = sides(cluster)[1]
    api.lxc("stop", NAME, "--stateful")
    assert api.get(URL)["stateful"] and not qemu_processes()
    api.lxc("move", NAME, "--target", target.name)
    api.lxc("start", NAME)
    expect_only_copy(cluster, writer, target)
    assert all(map(is_no_cow, (volume_of(target, NAME) / "root.img", *data_volume(target))))


@contextmanager
def full_quota(volume: Path) -> Iterator[None]:
    """Give a volume a quota that it exceeds."""
    limit = ("btrfs", "qgroup", "limit")
    group = f"0/{subvolumes.identify(volume).number}"
    run("btrfs", "quota", "enable", str(volume.parent))
    run("btrfs", "quota", "rescan", "-w", str(volume.parent))
    run(*limit, "4096", group, str(volume.parent))
    directory = os.open(volume.parent, os.O_RDONLY)  # The path leads through a daemon, which the test may restart.
    try:
        yield
    finally:
        run(*limit, "none", group, f"/proc/{os.getpid()}/fd/{directory}/")
        os.close(directory)


def paused_because(member: Daemon) -> str:
    """Return the warning about the virtual machine's writes, or ""."""
    findings = member.get("/internal/doctor")["findings"]
    return next((finding["message"] for finding in findings if finding["check"] == "disk-writes"), "")


def expect_pause(cluster: Cluster, cause: str) -> None:
    within(60, "the cause is reported", lambda: cause in paused_because(sides(cluster)[0]))
    listing = partial(cluster[3].get, "/1.0/instances?recursion=1")
    within(60, "it is shown as frozen", lambda: [one["status"] for one in listing()] == ["Frozen"])


def expect_resumption(cluster: Cluster, writer: Writer) -> None:
    within(60, "the warning ends", lambda: not paused_because(sides(cluster)[0]))
    expect_only_copy(cluster, writer, None)


@pytest.mark.slow
def test_full_quota_pauses_the_guest_until_there_is_room(cluster: Cluster, writer: Writer) -> None:
    with full_quota(volume_of(sides(cluster)[0], NAME)):
        expect_pause(cluster, 'disk "root": a quota of its root volume in storage pool "default" is full')
    expect_resumption(cluster, writer)


@pytest.mark.release
def test_paused_guest_outlasts_a_snapshot_and_a_restart_of_the_daemon(cluster: Cluster, writer: Writer) -> None:
    member = sides(cluster)[0]
    cause = 'disk "data": a quota of volume "data" in storage pool "default" is full'
    with full_quota(data_volume(member)[0].parent):
        expect_pause(cluster, cause)
        cluster[3].lxc("snapshot", NAME, "full")
        member.kill()
        member.start().wait_ready()
        expect_pause(cluster, cause)
        member.kill()
    member.start().wait_ready()
    expect_resumption(cluster, writer)
    cluster[3].lxc("delete", f"{NAME}/full")


@pytest.mark.release
def test_other_write_error_is_quoted_and_a_pause_by_the_user_lasts(cluster: Cluster, writer: Writer) -> None:
    member = sides(cluster)[0]
    [pid] = qemu_processes()
    owner = Path(f"/proc/{pid}").stat()
    as_owner = partial(subprocess.check_call, user=owner.st_uid, group=owner.st_gid)  # Root may lack the capability.
    as_owner(["prlimit", f"--pid={pid}", "--fsize=1:"])
    expect_pause(cluster, "has failed: File too large")
    as_owner(["prlimit", f"--pid={pid}", "--fsize=unlimited:"])
    within(60, "the user pauses it", lambda: not member.lxc("pause", NAME, check=False).returncode)
    within(60, "the warning ends", lambda: not paused_because(member))
    member.kill()
    member.start().wait_ready()
    assert not paused_because(member) and member.get(f"{URL}/state")["status"] == "Frozen"
    member.lxc("start", NAME)
    expect_only_copy(cluster, writer, member)


@pytest.mark.release
def test_new_disk_is_written_in_place_unless_its_vm_is_protected(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    raw = raw_disk(tmp_path / "disk")
    (tmp_path / "image").write_bytes(unified_image(converted(raw)))
    api.lxc("image", "import", str(tmp_path / "image"), "--alias=blank")
    protected = "-c cluster.failover=true"
    for command, name, in_place in (
        ("init --empty --vm a --target=m1", "a", True),
        (f"init --empty --vm b {protected} --target=m1", "b", False),
        ("init blank --vm c --target=m1", "c", True),
        (f"init blank --vm d {protected} --target=m1", "d", False),
        (f"copy c e {protected} --target=m1", "e", False),
        ("copy d f -c cluster.failover=false --target=m1", "f", True),
        ("config set c cluster.failover=true", "c", True),
        ("config unset e cluster.failover", "e", False),
        (f"export d {tmp_path}/d.tar.gz", "d", False),
        (f"import {tmp_path}/d.tar.gz g", "g", False),
        (f"export e {tmp_path}/e.tar.gz", "e", False),
        (f"import {tmp_path}/e.tar.gz h", "h", True),
        (f"import {raw} i", "i", True),
        ("move e --target=m2", "e", False),
        ("move f --target=m2", "f", True),
        ("move f --target=m1", "f", True),
        ("copy f j --target=m2", "j", True),
    ):
        api.lxc(*command.split())
        disk = root_image(cluster[int(api.get(f"/1.0/instances/{name}")["location"][1:])], name)
        assert is_no_cow(disk) == in_place, command
        if name > "b":
            check_disk(disk, raw, disk.stat().st_size)
    api.post("/1.0/instances/d/rebuild", {"source": {"type": "image", "alias": "blank"}})
    assert not is_no_cow(root_image(api, "d"))
    api.lxc("storage", "volume", "create", "default", "x", "size=16MiB", "--type=block", "--target=m1")
    api.lxc("storage", "volume", "copy", "default/x", "default/y", "--target=m1", "--destination-target=m2")
    for member, name in ((cluster[1], "x"), (cluster[2], "y")):
        assert is_no_cow(member.mounted / f"storage-pools/default/custom/default_{name}/root.img")
        api.lxc("storage", "volume", "delete", "default", name)
    api.lxc("delete", *"abcdefghij")
    api.lxc("image", "delete", "blank")


@pytest.mark.release
def test_restore_and_refresh_in_place_keep_how_a_disk_is_written(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    offsite.add_target(api, "vault", tmp_path / "vault")
    for name, is_protected in (("copied", "true"), ("direct", "false")):
        vms.create(api, name, {"cluster.failover": is_protected}, target="m1")
    api.lxc("storage", "volume", "create", "default", "old", "size=16MiB", "--type=block", "--target=m1")
    volume = api.mounted / "storage-pools/default/custom/default_old/root.img"
    volume.write_bytes(b"")
    set_no_cow(volume, False)  # As in a pool that LXD wrote.
    write_at(volume, (16 << 20) - 4, b"data")
    api.lxc("config", "device", "add", "copied", "old", "disk", "pool=default", "source=old")
    disks = (root_image(api, "copied"), volume, root_image(api, "direct"))
    try:
        offsite.backup(api, "run", "copied")
        offsite.backup(api, "restore", "copied", "--replace", "--yes")
        assert [is_no_cow(disk) for disk in disks] == [False, False, True]
        assert volume.read_bytes().lstrip(b"\0") == b"data"
        api.lxc("config", "device", "remove", "copied", "old")
        api.lxc("storage", "set", "default", "rsync.bwlimit=1GB")
        write_at(disks[0], 1 << 20, b"changed")
        api.lxc("copy", "copied", "direct", "--refresh", "--instance-only", "-c", "cluster.failover=false")
        assert [is_no_cow(disk) for disk in disks] == [False, False, True]
    finally:
        api.lxc("storage", "unset", "default", "rsync.bwlimit")
        api.lxc("delete", "copied", "direct")
        api.lxc("storage", "volume", "delete", "default", "old")
        api.delete(f"{offsite.TARGETS}/vault")


@pytest.mark.slow
def test_live_migration_to_another_server_is_refused(writer: Writer) -> None:
    with pytest.raises(ApiError, match="--stateless"):
        writer.api.post(URL, {"migration": True, "live": True})


@pytest.mark.release
@pytest.mark.parametrize("reason", ["migration.stateful", '"files" is a shared directory'])
def test_obstacle_is_named_beforehand(cluster: Cluster, directory: Path, reason: str) -> None:
    api = cluster[3]
    config = {"migration.stateful": str("files" in reason).lower(), "cluster.evacuate": "live-migrate"}
    (directory / "files").mkdir(exist_ok=True)
    share = {"type": "disk", "source": str(directory / "files"), "path": "/mnt"}
    vms.create(api, "bound", config, {"files": share}, target="m1")
    try:
        api.lxc("start", "bound")
        row = planned(api, cluster[1], "bound")
        assert row["action"] == "fail" and reason in row["reason"]
        for command in (("move", "--target=m2"), ("stop", "--stateful"), ("snapshot", "--stateful")):
            assert reason in api.lxc(*command, "bound", check=False).stderr.decode()
        assert api.get("/1.0/instances/bound/state")["status"] == "Running"
    finally:
        api.lxc("delete", "--force", "bound")


@pytest.mark.release
def test_firmware_variables_and_tpm_move_in_a_restricted_project(cluster: Cluster) -> None:
    api = cluster[3]
    for member in cluster.members:
        api.lxc("storage", "create", "plain", "dir", "--target", member.name)
    api.lxc("storage", "create", "plain", "dir")
    keys = ("features.images=false", "restricted=true", "restricted.cluster.target=allow")
    api.lxc("project", "create", "tenant", *(f"--config={key}" for key in keys))
    devices = {
        "root": {"type": "disk", "path": "/", "pool": "plain"},
        "seed": {"type": "disk", "source": "cloud-init:config"},
        "tpm": {"type": "tpm"},
    }
    vms.launch(api, "uefi", STATEFUL, devices, target="m1", project="tenant", fast=False)
    run = partial(vms.run, api, "uefi", project="tenant")
    try:
        api.lxc("config", "set", "uefi", "limits.cpu=2", "--project=tenant")
        api.lxc("config", "device", "add", "uefi", "eth0", "nic", "network=shared", "--project=tenant")
        run("modprobe efivarfs; mount -t efivarfs none /mnt")
        measurement = run("cat /sys/class/tpm/tpm0/pcr-sha256/4")
        assert measurement.strip("0")
        with held_at(cluster[2], "files", api, "move", "uefi", "--target=m2", "--project=tenant") as move:
            run(rf"printf '\7\0\0\0after the copy' > /mnt/Note-{uuid.uuid4()}")
        assert not move.result().stderr
        vms.wait_for_agent(api, "uefi", "tenant")
        assert run("cat /sys/class/tpm/tpm0/pcr-sha256/4") == measurement
        assert b"after the copy" in (volume_of(cluster[2], "tenant_uefi", "plain") / "qemu.nvram").read_bytes()
    finally:
        api.lxc("delete", "--force", "uefi", "--project=tenant")


@pytest.mark.slow
def test_guest_gets_the_common_cpu_and_a_member_that_lacks_it_is_named(cluster: Cluster, writer: Writer) -> None:
    def republish() -> None:
        api.patch("/1.0", {"config": {"user.changed": str(uuid.uuid4())}})

    api = cluster[3]
    source, target = sides(cluster)
    x86_64_v3 = {"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"}
    assert x86_64_v3 <= set(vms.run(api, NAME, "cat /proc/cpuinfo").split())
    reason = f"{target.name} has a CPU or QEMU without avx2"
    flag = Path(f"{target.directory}.old-cpu")
    flag.touch()
    try:
        republish()
        within(30, "the plan names the member", lambda: reason in planned(api, source, NAME)["reason"])
        assert planned(api, source, NAME)["action"] == "migrate"
        assert reason in api.lxc("move", NAME, "--target", target.name, check=False).stderr.decode()
        vms.create(api, "new", STATEFUL, target=source.name, start=True, source={"type": "none"})
        arguments = Path(f"/proc/{api.get('/1.0/instances/new/state')['pid']}/cmdline").read_text()
        assert "+avx," in arguments and "+avx2" not in arguments
    finally:
        flag.unlink()
        republish()
        api.lxc("delete", "--force", "new", check=False)
    within(30, "it can move live again", lambda: planned(api, source, NAME)["action"] == "live-migrate")


@pytest.mark.release
def test_guest_whose_memory_was_lowered_survives_a_move(cluster: Cluster) -> None:
    api = cluster[3]
    vms.launch(api, "lowered", STATEFUL | {"limits.memory": "1GiB"}, target="m1")
    try:
        api.lxc("config", "set", "lowered", "limits.memory=256MiB")
        api.lxc("move", "lowered", "--target=m2", timeout=180)
        vms.wait_for_agent(api, "lowered")
        assert int(vms.run(api, "lowered", "head -n 1 /proc/meminfo").split()[1]) < 256 << 10
    finally:
        api.lxc("delete", "--force", "lowered")


@pytest.mark.release
def test_cdroms_stay_readable_on_both_buses(cluster: Cluster, tmp_path: Path) -> None:
    def expect(*texts: str) -> None:
        script = "for drive in /dev/sr*; do dd if=$drive bs=2048 count=1 iflag=direct; done"
        within(60, "each has two drives", lambda: sorted(vms.run(api, "cd", script).split()) == sorted(texts * 2))

    api = cluster[3]
    for text in ("first", "second"):
        (tmp_path / f"{text}.iso").write_text(text.ljust(1 << 20))
    first = {"type": "disk", "source": str(tmp_path / "first.iso"), "limits.read": "10MB"}
    vms.launch(api, "cd", STATEFUL, ROOT_DISK | {"first": first}, target="m1")
    try:
        vms.load_modules(api, "cd", "xhci_pci", "usb_storage")
        expect("first")
        api.lxc("config", "device", "add", "cd", "second", "disk", f"source={tmp_path}/second.iso")
        expect("first", "second")
        api.lxc("config", "device", "remove", "cd", "first")
        expect("second")
        api.lxc("move", "cd", "--target=m2", timeout=180)
        expect("second")
        api.lxc("stop", "--stateful", "cd")
        api.lxc("start", "cd")
        expect("second")
    finally:
        api.lxc("delete", "--force", "cd")


@pytest.mark.release
def test_vm_keeps_its_cpu_model_and_a_missing_one_is_refused(cluster: Cluster, writer: Writer) -> None:
    api = cluster[3]
    target = sides(cluster)[1]
    vms.create(api, "new", STATEFUL)
    api.lxc("config", "set", "instances.vm.cpu_model=KnightsMill")
    try:
        assert b"support requested features" in api.lxc("start", "new", check=False).stderr
        api.lxc("move", NAME, "--target", target.name, timeout=180)
    finally:
        api.lxc("config", "unset", "instances.vm.cpu_model")
        api.lxc("delete", "--force", "new")
    expect_only_copy(cluster, writer, target)


@pytest.mark.release
def test_vm_moves_by_its_saved_state_if_its_pool_counts_as_shared(cluster: Cluster, writer: Writer) -> None:
    source, target = sides(cluster)
    flag = Path(f"{source.directory}.shared")
    flag.touch()
    try:
        assert "up to about 15 seconds for 256MiB" in planned(source, source, NAME)["reason"]
        with held_at(target, "load", cluster[3], "move", NAME, "--target", target.name) as move:
            assert len(qemu_processes()) == 1
            running = source.get("/1.0/operations?recursion=1")["running"]
            assert any("It is paused" in (one["metadata"] or {}).get("move_progress", "") for one in running)
    finally:
        flag.unlink()
    assert not move.result().stderr
    expect_only_copy(cluster, writer, target)


@pytest.mark.release
def test_memory_and_disks_arrive_unchanged(cluster: Cluster, writer: Writer) -> None:
    source, target = sides(cluster)
    with held_at(target, "nbd-server-stop", source, "move", NAME, "--target", target.name):
        descriptors = (file for pid in qemu_processes() for file in Path(f"/proc/{pid}/fd").iterdir())
        memories = [file for file in descriptors if "memory-backend" in str(file.resolve())]
        for files in (memories, [volume_of(member, NAME) / "root.img" for member in (source, target)]):
            subprocess.run(["qemu-img", "compare", "-U", "-f", "raw", "-F", "raw", *files], check=True)
    expect_only_copy(cluster, writer, target)


@pytest.mark.release
def test_evacuation_and_restore_move_live(cluster: Cluster, writer: Writer) -> None:
    source, target = sides(cluster)
    row = planned(cluster[3], source, NAME)
    assert (row["action"], row["volumes"]) == ("live-migrate", ["default/data"])
    for action, member in (("evacuate", target), ("restore", source)):
        cluster[3].lxc("cluster", action, source.name, "--force", timeout=180)
        expect_only_copy(cluster, writer, member)


@pytest.mark.release
@pytest.mark.parametrize("victim", ["source", "target"])
@pytest.mark.parametrize("phase", ["files", "disks", "memory", "block-job-cancel", "sent", "commit", "resume", "kill"])
def test_killed_daemon_leaves_one_copy(cluster: Cluster, writer: Writer, phase: str, victim: str) -> None:
    source, target = sides(cluster)
    held = target if phase in ("files", "memory", "commit", "resume") else source
    killed = source if victim == "source" else target
    with held_at(held, phase, source, "move", NAME, "--target", target.name):
        killed.kill()
    killed.start().wait_ready(60)
    failover.wait_for_voters(cluster)
    expect_only_copy(cluster, writer, {"commit": None, "resume": target, "kill": target}.get(phase, source))


@pytest.mark.release
@pytest.mark.parametrize("phase", ["disks", "block-job-cancel", "sent"])
def test_guest_stays_if_the_new_qemu_exits(cluster: Cluster, writer: Writer, phase: str) -> None:
    source, target = sides(cluster)
    original = qemu_processes()
    with held_at(source, phase, cluster[3], "move", NAME, "--target", target.name) as move:
        [new] = qemu_processes() - original
        os.kill(new, signal.SIGKILL)
    assert move.result().returncode
    expect_only_copy(cluster, writer, source)


@pytest.mark.release
def test_cancelled_move_leaves_the_guest_running(cluster: Cluster, writer: Writer) -> None:
    source, target = sides(cluster)
    with held_at(source, "block-job-cancel", source, "move", NAME, "--target", target.name) as move:
        [operation] = source.get("/1.0/operations")["running"]
        source.delete(operation)
    assert b"cancelled" in move.result().stderr
    expect_only_copy(cluster, writer, source)


@pytest.mark.release
def test_protected_vm_moves_live_and_is_fenced_before_it_fails_over(cluster: Cluster, writer: Writer) -> None:
    api = cluster[3]
    standby, owner = sides(cluster)
    api.lxc("config", "set", NAME, "cluster.failover=true", "cluster.failover.interval=3600")
    failover.wait_protected(api, NAME, 120)
    api.lxc("move", NAME, "--target", owner.name, timeout=180)
    expect_only_copy(cluster, writer, owner)
    assert failover.wait_protected(api, NAME)["standby"] == standby.name
    count = writer.check()
    api.command("failover", "replicate", NAME)
    original = qemu_processes()
    failover.shorten_lease(api, owner)
    owner.kill()  # QEMU keeps running, until the fence kills it.
    within(60, "the standby takes over", lambda: api.get(URL)["location"] == standby.name)
    assert not original & qemu_processes()
    failover.set_threshold(api, failover.PATIENT)
    failover.wait_running(api, NAME, not_on=owner)
    vms.wait_for_agent(api, NAME)
    writer.check(count)
    owner.start().wait_ready(60)
