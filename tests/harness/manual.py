"""Run the commands on the manual's pages."""

import os
import re
import subprocess
import textwrap
from collections.abc import Mapping
from pathlib import Path

from tests.harness.daemons import LXD_NODE, Daemon, scaled_timeout
from tests.harness.servers import host_of

MANUAL = Path(__file__).parents[2] / "doc"


def code_blocks(page: str, heading: str) -> list[str]:
    """Return the shell scripts under a second-level heading of a page."""
    section = (MANUAL / page).read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return _scripts(section)


def _scripts(text: str) -> list[str]:
    return [textwrap.dedent(block) for block in re.findall(r"```(?:ba)?sh\n(.*?) *```", text, re.DOTALL)]


def follow_page(
    member: Daemon, cwd: Path, page: str, before: Mapping[str, str], replacements: Mapping[str, str] = {}
) -> None:
    """Run all shell scripts of a page, in order. Each must succeed.

    Args:
        before: By a text in a line of a script, the commands that bring about what the page assumes for that line.
        replacements: By a text in the scripts, what is run instead.
    """
    scripts = "\0".join(_scripts((MANUAL / page).read_text()))
    for text, commands in before.items():
        start = max(scripts.rfind(end, 0, scripts.index(text)) for end in "\n\0") + 1
        scripts = f"{scripts[:start]}{textwrap.dedent(commands)}\n{scripts[start:]}"
    for old, new in replacements.items():
        assert old in scripts, f"{page} no longer has {old}"
        scripts = scripts.replace(old, new)
    for script in scripts.split("\0"):
        shell(member, cwd, f"set -xo pipefail\n{script}")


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
