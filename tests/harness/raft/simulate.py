"""Run the Raft simulation with many seeds, or tabulate its scaling or the effect of disabling safety rules."""

import argparse
import gc
import time
from collections import Counter

from tests.harness.raft.nemesis import FAULTS
from tests.harness.raft.scale import measure
from tests.harness.raft.scenarios import RULES, run_scenario


def main() -> int:
    """Run the command line and return 0 if all invariants held or a table was requested."""
    options = _options()
    gc.set_threshold(50_000, 20, 100)  # Garbage collection otherwise takes a tenth of the time.
    if options.table:
        for rule in RULES:
            _print_rule_failures(rule, options)
        return 0
    if options.scale:
        for members in (3, 5, 10, 20, 50, 100):
            print(measure(members), flush=True)
        return 0
    return _run(options)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/checks/simulate", description=__doc__)
    parser.add_argument("--seeds", type=int, default=100, help="number of seeds (default: 100)")
    parser.add_argument("--first", type=int, default=0, help="first seed; runs are reproducible by seed")
    parser.add_argument("--members", type=_count, help="3 to 100 (default: 3, 5 or 7, derived from the seed)")
    parser.add_argument("--off", action="append", default=[], choices=RULES, metavar="RULE", help=", ".join(RULES))
    parser.add_argument(
        "--only", action="append", default=[], choices=sorted({*FAULTS, "fail_syncs"}), help="inject only these faults"
    )
    parser.add_argument("--table", action="store_true", help="disable each safety rule in turn and list failing seeds")
    parser.add_argument(
        "--scale", action="store_true", help="measure traffic, election and commit times up to 100 members"
    )
    return parser.parse_args()


def _count(text: str) -> int:
    if not 3 <= int(text) <= 100:
        raise argparse.ArgumentTypeError("3 to 100 members")
    return int(text)


def _run(options: argparse.Namespace) -> int:
    started = time.monotonic()
    sums: Counter[str] = Counter()
    failed = []
    for seed in range(options.first, options.first + options.seeds):
        try:
            world = run_scenario(seed, options.members, options.off, only=options.only)
        except Exception as error:  # Any exception in a member fails the seed.
            failed.append(seed)
            print(f"seed {seed} failed: {type(error).__name__}: {error}", flush=True)
            continue
        sums["acknowledged transactions"] += len(world.acknowledged)
        sums["terms"] += max(world.leaders, default=0)
        sums["snapshots installed"] += world.snapshots
        sums["failovers"] += world.failovers
        sums["stores lost and fetched"] += world.resyncs
    counts = ", ".join(f"{count:,} {what}" for what, count in sums.items())
    print(f"{options.seeds} seeds in {time.monotonic() - started:.0f} s: {counts}; {len(failed)} failed")
    if failed:
        print(f"repeat one with: scripts/checks/simulate --seeds 1 --first {failed[0]}")
    return 1 if failed else 0


def _print_rule_failures(rule: str, options: argparse.Namespace) -> None:
    bites: dict[int, str] = {}
    for seed in range(options.first, options.first + options.seeds):
        try:
            run_scenario(seed, options.members, [*options.off, rule], only=options.only)
        except Exception as error:  # Any exception shows that the rule is needed.
            bites[seed] = str(error).partition("\n")[0] or type(error).__name__
    first = next(iter(bites), None)
    example = f"; seed {first}: {bites[first]}" if first is not None else ""
    print(f"{rule}: {len(bites)} of {options.seeds} seeds{example}", flush=True)


if __name__ == "__main__":
    raise SystemExit(main())
