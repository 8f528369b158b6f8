"""Run random operations on three members, and compare the cluster with a model after each step."""

import argparse
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.chaos.random_workload.real_cluster import run_workload
from tests.harness.chaos.random_workload.runner import KINDS, Options, add_options
from tests.harness.daemons import Daemon
from tests.harness.fork_server import ForkServers


def main() -> int:
    """Run the command line and return 0 if there was no fault."""
    parser = argparse.ArgumentParser(prog="scripts/chaos workload", description=__doc__)
    add_options(parser, Options(), KINDS)
    parser.add_argument("--keep", action="store_true", help="keep the trace and the logs even without a fault")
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
