"""Run the random workload with host faults on a simulated cluster, one seed after another."""

import argparse
import itertools
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import fields, replace
from pathlib import Path

import msgspec

from tests.harness.chaos.random_workload import runner
from tests.harness.chaos.random_workload.runner import Options, add_options
from tests.harness.chaos.simulation import host_faults
from tests.harness.chaos.simulation.runs import Job, Result, run_jobs
from tests.harness.chaos.simulation.scenario import Scenario
from tests.harness.chaos.simulation.shrinking import Shrinker

DEFAULTS = Options(operations=80, minutes=30, pairs=0.5, kills=0.15, patience=75)
"""`operations` is for each seed, and `minutes` is real time. The other times are virtual."""


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/chaos simulate", description=__doc__)
    add_options(parser, DEFAULTS, [*runner.KINDS, *host_faults.KINDS])
    parser.add_argument("--seeds", type=int, default=sys.maxsize, help="stop after this many, from --seed on")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="runs at once (default: %(default)s)")
    parser.add_argument("--scenario", type=Path, help="run this file instead of a seed, until it fails")
    parser.add_argument("--timings", type=int, default=2, help="runs of each scenario (default: %(default)s)")
    parser.add_argument("--replay", action="store_true", help="print all about one run, and shrink it if it fails")
    parser.add_argument("--save", type=Path, metavar="FILE", help="write the shrunk scenario to a file")
    return parser.parse_args()


def _summary(result: Result) -> str:
    report = result.report
    return (
        f"seed {result.scenario.timing}: {report.operations} operations, {report.counts['host faults']} host faults, "
        f"{report.counts['missed points']} missed points, {report.counts['requests left out']} requests left out, "
        f"{result.virtual_seconds:.0f} s in {result.cpu_seconds:.1f} s, digest {result.digest:08x}, "
        f"{result.fault or 'ok'}"
    )


def _jobs(arguments: argparse.Namespace, options: Options, deadline: float) -> Iterator[Job]:
    options = replace(options, minutes=float("inf"))
    if arguments.scenario:
        scenario = Scenario.load(arguments.scenario)
        for timing in range(scenario.timing, scenario.timing + arguments.timings):
            yield Job(options, msgspec.structs.replace(scenario, timing=timing), arguments.replay)
        return
    for seed in itertools.islice(itertools.count(options.seed), 1 if arguments.replay else arguments.seeds):
        yield Job(replace(options, seed=seed), verbose=arguments.replay)
        if time.monotonic() > deadline:
            return


def _search(jobs: Iterator[Job], parallel: int, *, stops_at_fault: bool) -> bool:
    """Run jobs, print their results and the totals, and return whether all have passed."""
    started = time.monotonic()
    totals = Counter[str]()
    found = Counter[str]()
    tried = Counter[str]()
    succeeded = Counter[str]()
    for result in run_jobs(jobs, parallel):
        print(_summary(result), *(f"    {fault}" for fault in result.report.faults), sep="\n", flush=True)
        totals += result.report.counts + Counter(runs=1, operations=result.report.operations)
        tried += result.report.succeeded + result.report.failed
        succeeded += result.report.succeeded
        found.update(filter(None, [result.fault]))
        if result.fault and stops_at_fault:
            break
    hours = (time.monotonic() - started) / 3600
    print("Succeeded:", ", ".join(f"{kind} {succeeded[kind]}/{count}" for kind, count in sorted(tried.items())))
    print(", ".join(f"{count} {name}" for name, count in sorted(totals.items())))
    print(f"{totals['operations'] / hours:.0f} operations an hour. Faults: {dict(found) or 'none'}")
    return not found


def _replay(jobs: Iterator[Job], arguments: argparse.Namespace, deadline: float) -> bool:
    """Print the account of the first job that fails, or else of the last, and shrink it. Return whether none fails."""
    for result in run_jobs(jobs, parallel=1):
        if result.fault:
            break
    print(result.account, _summary(result), *result.report.faults, sep="\n", flush=True)
    if not result.fault:
        return True
    shrinker = Shrinker(result, result.job.options, arguments.timings, deadline)
    if not shrinker.reproduces():
        print("The steps do not fail as a scenario. Try more --timings")
        return False
    shrinker.shrink(lambda better: print(f"still fails with {len(better.scenario.steps)} steps", flush=True))
    print("== Scenario", shrinker.best.scenario, *shrinker.best.report.faults, sep="\n")
    if arguments.save:
        arguments.save.write_text(str(shrinker.best.scenario))
    return False


def main() -> int:
    """Run the command line and return 0 if there was no fault."""
    if os.environ.get("PYTHONHASHSEED") != "0":  # It decides the order of sets.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    arguments = _parse_arguments()
    options = Options(**{field.name: getattr(arguments, field.name) for field in fields(Options)})
    deadline = time.monotonic() + 60 * options.minutes
    jobs = _jobs(arguments, options, deadline)
    if arguments.replay:
        return 0 if _replay(jobs, arguments, deadline) else 1
    return 0 if _search(jobs, arguments.jobs, stops_at_fault=bool(arguments.scenario)) else 1


if __name__ == "__main__":
    raise SystemExit(main())
