"""Run the commands on the manual's pages."""

import os
import re
import subprocess
import textwrap
from pathlib import Path

from tests.harness.daemons import LXD_NODE, Daemon, scaled_timeout
from tests.harness.servers import host_of

MANUAL = Path(__file__).parents[2] / "doc"


def code_blocks(page: str, heading: str) -> list[str]:
    """Return the shell scripts under a second-level heading of a page."""
    section = (MANUAL / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return [textwrap.dedent(block) for block in re.findall(r"```(?:ba)?sh\n(.*?) *```", section, re.DOTALL)]


def shell(member: Daemon, cwd: Path, script: str, *, stdin: str = "", status: int = 0) -> str:
    """Run a script on a member's host, check its exit status, and return its output."""
    done = subprocess.run(
        [*host_of(member).enter, "bash", "-ec", script],
        env=member.environment | {"PATH": f"{LXD_NODE.parent}:{os.environ['PATH']}"},
        cwd=cwd,
        input=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=scaled_timeout(180),
    )
    assert done.returncode == status, done.stdout
    return done.stdout
