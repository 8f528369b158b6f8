"""Which segments of a disk a backup reads, and what a restore accepts."""

import io
import os
import random
import tarfile
from pathlib import Path

import pytest

from lxdnode.drivers.restic import disk_segments
from lxdnode.drivers.restic.disk_segments import Parent, ParentUnusable, plan, segment_size, touched

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
STEP = 256 * KIB


@pytest.mark.parametrize(
    ("size", "expected"),
    [(8192, STEP), (GIB, STEP), (GIB + 1, 2 * STEP), (10 * GIB, 4 * MIB), (64 << 40, 32 * MIB)],
)
def test_segments_grow_with_the_disk(size: int, expected: int) -> None:
    assert segment_size(size) == expected


@pytest.mark.parametrize(
    ("extents", "expected"),
    [([], []), ([range(STEP)], [0]), ([range(STEP - 1, STEP + 1)], [0, STEP]), ([range(2 * STEP, GIB)], [2 * STEP])],
)
def test_a_range_touches_the_segments_that_it_overlaps(extents: list[range], expected: list[int]) -> None:
    assert sorted(touched(2 * STEP + 1, extents)) == expected


@pytest.mark.parametrize("size", [256 * MIB, GIB + 1, 10 * GIB, 1000 * GIB])
def test_one_percent_in_ten_regions_reads_at_most_five(size: int) -> None:
    parent = Parent("p", size, dict.fromkeys(touched(size, [range(size)]), 1))
    starts = [random.Random(seed).randrange(size - size // 1000) for seed in range(10)]
    changed = touched(size, [range(start, start + size // 1000) for start in starts])
    assert size // 110 < plan(size, [range(size)], 2, parent, changed).bytes_to_read <= size // 20


def test_first_backup_leaves_out_holes_but_not_the_last_segment() -> None:
    planned = plan(4 * STEP, [range(STEP, STEP + 1)], 5)
    assert (planned.parent, planned.kept, planned.rounds) == ("", {}, [[STEP, 3 * STEP]])


def test_changed_segment_is_read_or_dropped_even_if_the_clock_went_back() -> None:
    parent = Parent("p", 4 * STEP, {0: 7, STEP: 9, 2 * STEP: 7, 3 * STEP: 7})
    planned = plan(4 * STEP, [range(2 * STEP)], 5, parent, {STEP, 2 * STEP})
    assert (planned.kept, planned.rounds, planned.time) == ({0: 7, 3 * STEP: 7}, [[STEP]], 10)


def test_unchanged_disk_still_gets_a_snapshot() -> None:
    assert plan(STEP, [range(STEP)], 5, Parent("p", STEP, {0: 1})).rounds == [[]]


def test_resized_disk_is_not_continued() -> None:
    with pytest.raises(ParentUnusable):
        plan(2 * STEP, [], 5, Parent("p", STEP, {0: 1}))


@pytest.mark.parametrize(("size", "rounds"), [(GIB, 1), (10 * GIB, 10), (1000 * GIB, 16)])
def test_stage_holds_a_fraction_of_a_large_disk(size: int, rounds: int) -> None:
    planned = plan(size, [range(size)], 5)
    assert len(planned.rounds) == rounds
    assert planned.bytes_to_read == size
    assert planned.stage_size < max(2 * GIB, size // 14)


@pytest.mark.parametrize(
    ("segments", "error"),
    [
        ({"0": 4}, "last segment is missing"),
        ({"4": 8}, "out of place"),
        ({"-4": 12}, "out of place"),
        ({"0": 6, "4": 4}, "out of place"),
        ({"passwd": 8}, "invalid literal"),
    ],
)
def test_restore_refuses_segments_that_make_no_disk(segments: dict[str, int], error: str, tmp_path: Path) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, size in segments.items():
            member = tarfile.TarInfo(f"disk/{name}")
            member.size = size
            tar.addfile(member, io.BytesIO(os.urandom(size)))
    archive.seek(0)
    with (tmp_path / "disk").open("w+b") as disk, pytest.raises(ValueError, match=error):
        disk_segments._extract(archive, disk.fileno(), 8)
