"""The manual builds, and its generated reference matches the code."""

import json
import re
import subprocess
import sys
from pathlib import Path

from lxdnode.api import routes
from lxdnode.api.config_metadata import ENTITIES
from lxdnode.api.request_events import REQUEST_EVENTS
from scripts.lib.reference_pages import pages
from tests.harness.tutorial import readme_commands

ROOT = Path(__file__).parents[3]


def test_reference_is_current() -> None:
    assert [path.name for path, text in pages().items() if path.read_text() != text] == [], "run scripts/reference"


def test_first_steps_of_the_readme_are_at_most_twelve_simple_commands() -> None:
    commands = [command for _server, command in readme_commands()]
    assert len(commands) <= 12 and sum(command.startswith("apt install") for command in commands) == 3
    assert [command for command in commands if re.search(r"[;&|`]|\$\(", command)] == []


def test_every_configuration_key_has_a_description() -> None:
    assert [f"{entity.name}: {key.name}" for entity in ENTITIES for key in entity.keys if not key.doc] == []


def test_every_request_event_has_a_route() -> None:
    assert REQUEST_EVENTS.keys() <= {(route.method, route.path) for route in routes.declarations()}


def test_site_builds_with_search_index_and_without_broken_links(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    build = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert build.returncode == 0, build.stderr
    unrendered = [page.name for page in tmp_path.rglob("*.html") if re.search(r"```|<code>\w+\n ", page.read_text())]
    assert unrendered == [], "indent a code block in a list by four spaces"
    sections = json.loads((tmp_path / "search/search_index.json").read_text())["docs"]
    matches = {one["location"] for one in sections if "cluster.offline_threshold" in one["text"]}
    assert "reference/configuration.html#server" in matches
