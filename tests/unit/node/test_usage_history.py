"""The ring files of the usage history, and the rates in them."""

from pathlib import Path

from lxdnode.node.metrics.usage_file import SLOTS, UsageSample, read, write
from lxdnode.node.metrics.usage_history import Counters

NOW = 3000 * SLOTS


def test_file_keeps_one_week(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    write(path, range(NOW - SLOTS, NOW + 10), (1, 2, 3, 4))
    assert path.stat().st_size <= 197 << 10
    times = [sample.time for sample in read(path, range(NOW - SLOTS, NOW + 20))]
    assert times == [60 * minute for minute in range(NOW + 10 - SLOTS, NOW + 10)]


def test_steps_are_averaged_and_gaps_are_left_out(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    for minute, cpu in ((0, 1), (1, 2), (12, 5)):
        write(path, range(NOW + minute, NOW + minute + 1), (cpu, 2, 3, 4))
    expected = [UsageSample(60 * NOW, 1.5, 2, 3, 4), UsageSample(60 * (NOW + 10), 5, 2, 3, 4)]
    assert read(path, range(NOW - 7, NOW + 20, 5)) == expected


def test_missing_or_damaged_file_has_no_samples(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    assert read(path, range(NOW, NOW + 9)) == []
    path.write_bytes(NOW.to_bytes(4, "little") + b"\xff" * 33)
    assert read(path, range(NOW, NOW + 9)) == []


def test_counter_that_falls_gives_no_negative_rate() -> None:
    assert Counters(40, 7, 600, 0).since(Counters(10, 9, 0, 5000), 60) == (0.5, 7, 10, 0)
