"""Send the same requests to LXD 5.0.2 and lxd-node, and compare the responses.

Exit status: 0 if all differences are accepted, 1 if some are not, 2 if LXD did not respond.
"""

import argparse
import contextlib
import dataclasses
import importlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compat.oracle.compare import Result, compare
from tests.compat.oracle.images import Images, build_images
from tests.compat.oracle.session import CASES, Case, Session, Step

_AREAS = (
    "server profiles images instances exec files snapshots backups logs console metadata templates commands changes "
    "projects certificates storage networks errors cluster"
)
"""The modules in `cases`, in the order in which they run. `cluster` is last, because it cannot be undone."""
_ISOLATE = Path(__file__).parents[3] / "scripts/lib/isolate"
_COMMANDS = {"lxd": ["lxd", "--group", "root"], "node": [str(Path(sys.executable).with_name("lxd-node")), "daemon"]}
_VERDICTS = ("same", "accepted", "differs")


@contextlib.contextmanager
def _daemon(command: list[str], directory: Path, log: Path) -> Iterator[None]:
    """Run a daemon in its own namespaces, so that both daemons can use the same container names."""
    directory.mkdir(mode=0o711)
    environment = {
        "PATH": os.environ["PATH"],
        "LANG": "C.UTF-8",
        "LXD_DIR": str(directory),
        "HOME": f"{directory}.home",
    }
    with log.open("wb") as output:
        process = subprocess.Popen([_ISOLATE, *command], env=environment, stdout=output, stderr=output)
    try:
        if subprocess.run([command[0], "waitready", "--timeout=120"], env=environment).returncode:
            raise RuntimeError(f"{command[0]} did not start. See {log}")
        yield
    finally:
        process.kill()
        process.wait()
        time.sleep(0.3)  # The kernel kills the rest of the PID namespace asynchronously.


def _run_cases(side: str, cases: list[Case], images: Images, work: Path, out: Path) -> dict[str, Step]:
    directory = work / side
    steps: dict[str, Step] = {}
    with _daemon(_COMMANDS[side], directory, out / f"{side}.log"):
        setup = Session(directory, images)
        setup.quiet("POST", "/1.0/storage-pools", {"name": "default", "driver": "dir", "config": {}})
        root = {"type": "disk", "path": "/", "pool": "default"}
        setup.quiet("PATCH", "/1.0/profiles/default", {"devices": {"root": root}})
        setup.image()
        for case in cases:
            session = Session(directory, images, case.name, case.extensions)
            try:
                case.function(session)
            except Exception as error:  # An unexpected response can break a case. The other cases still run.
                session.record("EXCEPTION", {"exception": f"{side}: {error!r}"}, traceback.format_exc())
            session.clean_up()
            steps |= session.steps
            print(f"{side}: {case.name}: {len(session.steps)} steps", file=sys.stderr)
    return steps


def _print_table(title: str, results: list[Result], rows_of: Callable[[Result], list[str]]) -> None:
    counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for result in results:
        for row in rows_of(result):
            counts[row][result.verdict] += 1
    print(f"\n{title:36}", *(f"{verdict:>8}" for verdict in _VERDICTS))
    for row, counter in sorted(counts.items()):
        print(f"{row:36}", *(f"{counter[verdict]:8}" for verdict in _VERDICTS))


def _report(results: list[Result], out: Path) -> int:
    """Print and save the results, and return the exit status."""
    details = [{"verdict": result.verdict, **dataclasses.asdict(result)} for result in results]
    (out / "result.json").write_text(json.dumps(details, indent=1))
    _print_table("area", results, lambda result: [result.step.partition(".")[0]])
    _print_table("extension", results, lambda result: result.lxd.extensions.split() if result.lxd else [])
    failed = [result for result in results if result.verdict == "differs"]
    for result in failed:
        print(f"\nDIFFERS {result.step}")
        for difference in [difference for difference in result.differences if not difference.reason][:8]:
            print(f"    {difference.path}: LXD {difference.lxd!r:.160}, lxd-node {difference.node!r:.160}")
        for side, step in (("LXD", result.lxd), ("lxd-node", result.node)):
            if step and step.message:
                print(f"    {side} said: {step.message}")
    print(f"\n{len(results)} steps compared, {len(failed)} differ. Details: {out}/result.json")
    unexplained = (result.lxd for result in results if result.verdict != "accepted")
    if any(step and step.observed.get("http") == "no response" for step in unexplained):
        print("LXD did not respond to some requests, so the comparison is incomplete")
        return 2
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/compare", description=__doc__)
    parser.add_argument("pattern", nargs="?", default="", help="regular expression for AREA.CASE, such as ^exec")
    parser.add_argument("--out", type=Path, help="directory for the results and logs (default: a new one in /tmp)")
    options = parser.parse_args()
    for area in _AREAS.split():
        importlib.import_module(f"tests.compat.oracle.cases.{area}")
    cases = [case for case in CASES if re.search(options.pattern, case.name)]
    if not cases:
        parser.error(f"no case matches {options.pattern!r}")
    out = options.out or Path(tempfile.mkdtemp(prefix="lxd-node-compare."))
    out.mkdir(parents=True, exist_ok=True)
    images = build_images()
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as work, ThreadPoolExecutor() as pool:
        Path(work).chmod(0o711)  # Unprivileged containers must be able to traverse it.
        lxd, node = pool.map(lambda side: _run_cases(side, cases, images, Path(work), out), _COMMANDS)
    return _report(compare(lxd, node), out)


if __name__ == "__main__":
    sys.exit(main())
