"""Run random operations on three members, and compare the cluster with a model after each step."""

import argparse
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.chaos.random_workload.runner import KINDS, Options, run_workload
from tests.harness.daemons import Daemon
from tests.harness.fork_server import ForkServers


def main() -> int:
    """Run the command line and return 0 if there was no fault."""
    parser = argparse.ArgumentParser(
        prog="scripts/chaos workload", description=__doc__, epilog=f"Kinds: {', '.join(KINDS)}"
    )
    parser.add_argument("--seed", type=int, help="fixes the choices, but not the outcome of a race")
    parser.add_argument("--operations", type=int, help="begin no step after this many (default: %(default)s)")
    parser.add_argument("--minutes", type=float, help="begin no step after this time")
    parser.add_argument("--round", type=int, help="steps after which everything is read back and deleted")
    parser.add_argument("--pairs", type=float, help="share of the steps with two operations at once")
    parser.add_argument("--kills", type=float, help="share of the steps in which a daemon is killed")
    parser.add_argument("--patience", type=float, help="seconds for background work to finish on an idle machine")
    parser.add_argument("--skip", nargs="+", choices=KINDS, metavar="KIND", help="leave out these operations")
    parser.add_argument("--often", nargs="+", choices=KINDS, metavar="KIND", help="give these six times their weight")
    parser.add_argument("--sabotage", choices=["marker", "leak"], help="damage a pool, to test the checks")
    parser.add_argument("--keep-going", action="store_true", help="do not stop at the first fault")
    parser.add_argument("--keep", action="store_true", help="keep the trace and the logs even without a fault")
    parser.set_defaults(**vars(Options()))
    arguments = vars(parser.parse_args())
    keeps = arguments.pop("keep")
    directory = Path(tempfile.mkdtemp(prefix="lxdn-chaos-", dir="/tmp"))
    directory.chmod(0o711)
    print(f"the trace and the members' logs: {directory}", flush=True)
    with closing(ForkServers()) as Daemon.fork_servers:
        report = run_workload(directory, unified(assemble(find_busybox())), Options(**arguments))
    print(report)
    if not (report.faults or keeps):
        shutil.rmtree(directory)
    return 1 if report.faults else 0


if __name__ == "__main__":
    raise SystemExit(main())
