"""The choice of a virtual machine's CPU, its clock, and the names that its guest sees."""

import re
from typing import Any

import msgspec
import pytest

from lxdnode.drivers.qemu import command_line, features, hardware
from lxdnode.drivers.qemu.layout import Layout

ROME = "kvm EPYC-Rome-v1 EPYC-Rome-v2 EPYC-v1 IvyBridge-v1 +avx2 +ibpb +sse4a"
HASWELL = "kvm Haswell-v2 Haswell-v4 Haswell-noTSX IvyBridge-v1 IvyBridge-v2 +avx2 +md-clear"
SKYLAKE = f"{HASWELL} Skylake-Server-v4 Skylake-Server-v10 Denverton-v3"
EMULATED = "emulation Westmere-v1 Nehalem-v1 +avx2 +xsave"


def layout(**fields: Any) -> Layout:
    """Decode a layout that has only the fields which the earliest saved states have."""
    saved = {"cpu": "host", "cpus": 1, "max_cpus": 1, "memory": 1 << 30, "firmware": "bios", "ports": 8}
    return msgspec.convert(saved | fields, Layout)


@pytest.mark.parametrize(
    ("own", "others", "cpu"),
    [
        (SKYLAKE, [], "Skylake-Server-v10,+avx2,+md-clear"),
        (SKYLAKE, [HASWELL], "Haswell-v4,+avx2,+md-clear"),
        (ROME, [ROME], "EPYC-Rome-v2,+avx2,+ibpb"),
        (ROME, [SKYLAKE, HASWELL], "IvyBridge-v1,+avx2"),
        (HASWELL, [EMULATED], "Haswell-v4,+avx2,+md-clear"),
        (EMULATED, [HASWELL], "Westmere-v1,+avx2,+xsave,min-level=13"),
        (HASWELL, ["kvm +avx2"], "qemu64,+avx2"),
    ],
)
def test_best_common_cpu(own: str, others: list[str], cpu: str) -> None:
    assert features.best_cpu(own.split(), [other.split() for other in others]) == cpu
    assert layout(cpu=cpu)


@pytest.mark.parametrize(
    ("cpu", "target", "cause"),
    [
        ("Haswell-v4,+avx2", f"{SKYLAKE} pc-q35-7.2", ""),
        ("Broadwell,-rtm,+sse3", f"{ROME} pc-q35-7.2", ""),
        ("Haswell-noTSX,+md-clear", f"{ROME} pc-q35-7.2", "has a CPU or QEMU without Haswell-noTSX, md-clear"),
        ("Haswell-v4", f"{HASWELL} pc-q35-7.1", "has a QEMU without the machine type pc-q35-7.2"),
        ("Haswell-v4", f"{EMULATED} pc-q35-7.2", "has no KVM"),
    ],
)
def test_obstacle_on_the_target(cpu: str, target: str, cause: str) -> None:
    running = layout(cpu=cpu, machine="pc-q35-7.2", is_migratable=True)
    needs = features.needed(running, [*HASWELL.split(), "pc-q35-7.1", "pc-q35-7.2"])
    assert features.obstacle(needs, target.split()).partition(", so ")[0] == cause


@pytest.mark.parametrize(
    ("fields", "has_kvm", "cpu", "clock"),
    [
        ({}, True, "host", "utc"),
        ({"is_windows": True}, True, "host,hv-passthrough=on", r"\d{4}-.*T.*"),
        ({"is_windows": True, "is_migratable": True, "cpu": "EPYC"}, True, "EPYC,enforce=on,hv-relaxed=on,.*", r"\d.*"),
        ({"is_windows": True, "cpu": "Westmere"}, False, "Westmere,enforce=on", r"\d.*"),
    ],
)
def test_windows_gets_local_time_and_hyper_v(fields: dict[str, Any], has_kvm: bool, cpu: str, clock: str) -> None:
    words = command_line.board(layout(**fields), has_kvm=has_kvm, has_huge_pages=False, uuid="", generation="")
    assert re.fullmatch(cpu, words[words.index("-cpu") + 1])
    assert re.fullmatch(f"base={clock}", words[words.index("-rtc") + 1])


@pytest.mark.parametrize("limit", [20, 36])
@pytest.mark.parametrize("stem", ["postgres-customer-portal-volume-", "ü" * 20])
def test_long_names_stay_distinct(stem: str, limit: int) -> None:
    names = {hardware.guest_name(stem + end, limit).encode() for end in ("data", "logs")}
    assert len(names) == 2 and max(map(len, names)) <= limit
    assert hardware.guest_name("x" * (limit - 4), limit) == "lxd_" + "x" * (limit - 4)
