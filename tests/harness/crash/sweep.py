"""Kill a daemon before each source line that an operation executes, and check that it recovers."""

import argparse
import sys
import time
from functools import partial

from tests.harness.crash import containers, membership, moves
from tests.harness.crash.fixture import POOLS, CrashFixture
from tests.harness.crash.points import FixtureFactory, sweep_crash_points
from tests.harness.crash.power_loss import PowerLossFixture


def main() -> int:
    """Run the command line and return 0 if the invariants held after every crash."""
    parser = argparse.ArgumentParser(prog="scripts/checks/every-line", description=__doc__)
    parser.add_argument("part", nargs="?", choices=("joins", "containers", "moves", "running-moves"), default="joins")
    parser.add_argument(
        "--operation", action="append", choices=list(containers.SCENARIOS), help="container operation to test"
    )
    parser.add_argument("--driver", choices=list(POOLS), default="dir", help="storage driver of the containers")
    parser.add_argument(
        "--power", action="store_true", help="containers only: cut power after each operation, or at lines with --below"
    )
    parser.add_argument(
        "--below", action="append", help="crash only in files under this directory, such as node/storage"
    )
    parser.add_argument("--first", type=int, default=0, help="index of the first crash point")
    parser.add_argument("--step", type=int, default=1, help="test every Nth crash point")
    options = parser.parse_args()
    result: FixtureFactory = membership.open_fixture
    if options.part == "containers":
        kind = partial(PowerLossFixture, at_lines=bool(options.below)) if options.power else CrashFixture
        result = partial(containers.open_fixture, options.operation, options.driver, kind)
    elif options.part == "moves":
        result = partial(moves.open_fixture, options.driver)
    elif options.part == "running-moves":
        result = partial(moves.open_fixture, options.driver, moves.RunningMoveFixture)
    started = time.monotonic()
    report = sweep_crash_points(result, options.first, options.step, folders=options.below or [""])
    for death in report.missed:
        print(f"not run through again: {death}")
    print(*report.table(), sep="\n")
    print(
        f"{len(report.reached)} deaths, {len(report.failed)} after which something did not hold, "
        f"{len(report.missed)} lines not reached; {time.monotonic() - started:.0f} s"
    )
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
