"""The result of an intercepted sysinfo call, with cgroup v2 and for 32-bit callers."""

import os
import struct
from pathlib import Path

import pytest

from lxdnode.drivers.lxc.interception import sysinfo


def test_cgroup_v2_figures_fit_both_abis(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sysinfo, "_CGROUPS", tmp_path.parent)
    descriptor = os.open(tmp_path, os.O_PATH)  # This process stands in for the monitor.
    request.addfinalizer(lambda: os.close(descriptor))
    for name, text in {"stat": "shmem 7", "max": "9000", "current": "1000", "swap.max": "0"}.items():
        (tmp_path / f"memory.{name}").write_text(text + "\n")
    (tmp_path / "pids.current").write_text("70000\n")
    wide, narrow = (sysinfo.build(tmp_path.name, os.getpid(), is_64_bit=is_wide) for is_wide in (True, False))
    expected = (9000, 8000, 7, 0, 0, 0, 65535, 1)
    assert struct.unpack("=32x6QH22xI4x", wide) == struct.unpack("=16x6IH10xI8x", narrow) == expected

    (tmp_path / "memory.max").write_text("max\n")
    total, unit = struct.unpack("=16xI32xI8x", sysinfo.build(tmp_path.name, os.getpid(), is_64_bit=False))
    assert total * unit == pytest.approx(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), rel=0.1)
