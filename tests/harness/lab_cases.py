"""The marker `lab_cases`, which keeps a test from repeating on the lab's slow pools what `dir` and btrfs show."""

from fnmatch import fnmatchcase

import pytest


def without_other_lab_cases(cases: list[pytest.Item]) -> list[pytest.Item]:
    """Return the cases of one test, without those marked `lab` whose ID matches no pattern of its `lab_cases`.

    Raises:
        ValueError: A pattern matches no case, so that a path through a driver would go untested unnoticed.
    """
    in_lab = [case for case in cases if case.get_closest_marker("lab")]
    marker = in_lab[0].get_closest_marker("lab_cases") if in_lab else None
    if marker is None:
        return cases
    dropped = set(in_lab)
    for pattern in marker.args:
        matching = {case for case in in_lab if fnmatchcase(case.name.partition("[")[2][:-1], pattern)}
        if not matching:
            raise ValueError(f'lab_cases of {in_lab[0].nodeid}: "{pattern}" matches no case that is marked lab')
        dropped -= matching
    return [case for case in cases if case not in dropped]
