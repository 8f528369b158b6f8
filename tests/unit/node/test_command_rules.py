"""The rules of doc/command-line.md, applied to every command that the click tree has."""

import copy
import csv
import io
import json
import re
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from lxdnode.node.cli import lxd_node, output, overview
from lxdnode.node.cli.client import Client
from lxdnode.node.cli.compose.model import INACTIVE, SERVICE, Owner, ProjectObjects, Service, Stack
from lxdnode.node.cli.compose.plan import Step
from lxdnode.node.cli.compose.project import Project
from lxdnode.node.tls.keypair import generate
from tests.harness.storage_drivers import DRIVERS

ROOT = Path(__file__).parents[3]


def _walk(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    for name, command in group.commands.items():
        yield path + name, command
        if isinstance(command, click.Group):
            yield from _walk(command, f"{path}{name} ")


def _formats(name: str) -> list[str]:
    option = next((one for one in COMMANDS[name].params if "--format" in one.opts), None)
    return list(option.type.choices) if option and isinstance(option.type, click.Choice) else []


COMMANDS = dict(_walk(lxd_node))
TABLES = [name for name in COMMANDS if "table" in _formats(name) and name != "store history"]  # It is `history`.
ASKING = [name for name, command in COMMANDS.items() if any("--yes" in one.opts for one in command.params)]

DESTRUCTIVE_VERBS = {"delete", "discard", "down", "empty", "force", "forget", "leave", "purge", "recover", "remove"}
HARMLESS = {
    "auth group remove",
    "load-balancer backend remove",
    "load-balancer port remove",
    "placement-group delete",
}
"""The commands with such a verb that lose nothing: `add` or `create` undoes each."""

NAME = "a-name-with-hyphens-that-is-much-too-long-for-its-column"
MEMBER = "the-member-in-the-third-rack"
TEXT = 'Operators, "night shift", and many more words than fit into a line of eighty columns'
TIME = "2027-01-31T19:00:00.123456+01:00"
SHOWN_TIME = "2027-01-31 18:00:00 UTC"
ADDRESS = "2001:db8:1111:2222:3333:4444:5555:6666"
FINGERPRINT = "0123456789abcdef" * 4


def _fields(names: str, value: object) -> dict[str, Any]:
    return dict.fromkeys(names.split(), value)


ROW: dict[str, Any] = (
    _fields("name project instance network pool group username email entity_type kind type category role status", NAME)
    | _fields("server_name location target standby", MEMBER)
    | _fields("description message error reason request problem", TEXT)
    | _fields("at created_at deleted_at expires_at verified_at pruned_at last_sent_at since until", TIME)
    | _fields("last_backup_at next_backup_at replica_taken_at", TIME)
    | _fields("address listen_address", ADDRESS)
    | _fields("size used added index replica_age", 1)
    | _fields("instances opens_as volumes uncovered diverged copies permissions used_by ports changes events", [])
    | _fields("config identities devices", {})
    | _fields("damage certificate source stack", "")
    | {"id": FINGERPRINT, "identity": f"tls/{FINGERPRINT}", "authentication_method": "tls"}
    | {"author": f"certificate:{FINGERPRINT}", "author_name": NAME, "member": 77}
    | {"state": {"health": {"status": "unhealthy", "failures": 3, "message": TEXT}}}
)
"""An object with the fields of all lists, and values that are hard to print."""
STEP = ROW | {"action": "overwrite", "path": "", "keeps_snapshot": False, "starts": False, "warnings": []}
RESPONSES: dict[str, Any] = {
    "/1.0": {"environment": {"certificate": generate().certificate, "addresses": [ADDRESS]}, "config": {}},
    "/1.0/backup-status": {"subjects": [ROW | {"status": "OK", "message": ""}]},
    "/1.0/metadata/configuration": {"entities": {"server": {"entitlements": [ROW]}}},
    "/1.0/cluster/members/[^/]+/evacuation": {"instances": [ROW], "addresses": [ROW]},
    "/1.0/metadata/storage-drivers": list(DRIVERS.values()),
    "/1.0/storage-pools": [],
    "/1.0/storage-pools/[^/]+/usage": {"contents": [ROW]},
    "/internal/backup-recovery/plan": _fields("pools steps lost configuration", [])
    | {"is_begun": False, "created_at": 1},
    "/internal/cluster/recover": [f"instance {NAME} of {MEMBER}"],
    "/internal/cluster/restore": {"address": "", "new_pools": [], "dropped": []},
    "/internal/cluster/status": _fields("excluded", {})
    | {"leader": MEMBER, "members": [ROW]}
    | {"store": _fields("level term applied", 0)},
    "/(internal|1.0)/history": {"entries": [ROW, ROW | {"author": "member:77"}], "gaps": [], "members": {"77": MEMBER}},
    "/internal/unknown": [{"name": f"default/custom/{NAME}", "source": "guessed", "problem": ""}],
    f".*/({NAME}|{FINGERPRINT})(/state)?": ROW,
    ".*": [ROW],
}
"""The response by the pattern of a request's path. The first match counts."""
ARGUMENTS = {
    "adopt": [NAME],
    "forget": [NAME],
    "backup recover": [],
    "backup restore": [NAME, "--replace"],
    "certificate": [__file__, __file__],
    "cluster certificate": [__file__, __file__],
    "cluster remove": [MEMBER, "--force"],
    "cluster restore": [__file__],
    "compose down": ["--name=stack"],
    "compose ps": ["--name=stack"],
    "update": [NAME, "--discard-data"],
}
"""The arguments of a command, if NAME for each required one will not do."""


class Changed(Exception):
    """A command has sent a request that changes something."""


class Stream(io.StringIO):
    """A standard stream that may be a terminal."""

    is_terminal = False

    def isatty(self) -> bool:
        return self.is_terminal


def _respond(_client: Client, method: str, path: str, body: Any = None) -> Any:
    if isinstance(body, dict) and body.get("dry_run"):
        return {"plan": [STEP]}
    if method != "GET" and "dry_run" not in path and not re.search(r"/plan$|/usage\?", path):
        raise Changed(path)
    bare = path.partition("?")[0]
    return copy.deepcopy(next(value for pattern, value in RESPONSES.items() if re.fullmatch(pattern, bare)))


class Shell:
    """Runs commands against `RESPONSES`. `output` is what the last one has printed."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self.output = ""

    def run(self, name: str, *options: str, is_terminal: bool = True, answer: str = "") -> int:
        """Return a command's exit code, or raise `Changed` at its first change."""
        parameters = COMMANDS[name].params
        arguments = [NAME for one in parameters if isinstance(one, click.Argument) and one.required]
        arguments = ARGUMENTS.get(name, arguments) + [
            f"--project={NAME}" for one in parameters if one.name == "project"
        ]
        keyboard = Stream(answer)
        screen = Stream()
        keyboard.is_terminal = screen.is_terminal = is_terminal
        with self._monkeypatch.context() as patch:
            for stream, value in (("stdin", keyboard), ("stdout", screen), ("stderr", screen)):
                patch.setattr(sys, stream, value)
            try:
                return int(lxd_node.main([*name.split(), *options, *arguments], standalone_mode=False) or 0)
            finally:
                self.output = screen.getvalue()

    def print(self, name: str, *options: str) -> str:
        """Return what a successful command prints on a terminal."""
        assert self.run(name, *options) == 0
        return self.output


@pytest.fixture
def shell(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Shell:
    instance = ROW | {"config": {SERVICE: NAME}, "expanded_config": {}}
    site = ProjectObjects(member=MEMBER, instances={NAME: instance})
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "dumb")  # No spinner.
    monkeypatch.setenv("LXD_CONF", str(tmp_path))
    monkeypatch.setattr(Client, "__str__", lambda _client: "the-remote")
    monkeypatch.setattr(Client, "request", _respond)
    monkeypatch.setattr(Client, "start", _respond)
    monkeypatch.setattr(Client, "wait", lambda _client, result, *_others: result)
    monkeypatch.setattr(Project, "observe", lambda *_arguments: site)
    services = (Service(name=NAME, instance=NAME),)
    stack = Stack(owner=Owner("stack", NAME), services=services, volumes={}, networks={}, forward=None, notes=())
    compose = "lxdnode.node.cli.compose"
    monkeypatch.setattr(f"{compose}.model.Owner.owns", lambda *_arguments: True)
    monkeypatch.setattr(f"{compose}.project.Project.stop", lambda *_arguments: None)
    defined = {NAME: {"image": "app"}}
    monkeypatch.setattr(f"{compose}.files.Files.load", lambda *_arguments: {"services": defined, INACTIVE: []})
    monkeypatch.setattr(f"{compose}.deployment.translate", lambda *_arguments: stack)
    monkeypatch.setattr(f"{compose}.plan.up", lambda *_arguments, **_options: [Step("delete", "instance", NAME)])
    monkeypatch.setattr(f"{compose}.files.Files.inputs", lambda *_arguments: [tmp_path / "outside.env"])
    monkeypatch.setattr(f"{compose}.shell.shutil.which", lambda name: name)
    monkeypatch.setattr(f"{compose}.shell._deleting", lambda *_arguments: nullcontext())
    (tmp_path / "stack").mkdir()
    (tmp_path / "stack/compose.yaml").touch()
    monkeypatch.chdir(tmp_path / "stack")
    return Shell(monkeypatch)


@pytest.mark.parametrize("name", COMMANDS)
def test_help_has_a_whole_summary_and_describes_each_option(name: str) -> None:
    command = COMMANDS[name]
    parent = COMMANDS.get(name.rpartition(" ")[0], lxd_node)
    summary = command.get_short_help_str()
    assert summary.endswith(".") and not summary.endswith("...")
    assert " ".join((command.help or "").split()).startswith(summary)
    listing = parent.get_help(click.Context(parent, terminal_width=80))
    if parent is lxd_node:
        summary = overview.SUMMARIES[name]
    assert command.hidden or "".join(summary.split()) in "".join(listing.split())
    options = [one for one in command.params if isinstance(one, click.Option)]
    assert [one.name for one in options if not one.help and not one.hidden] == []


@pytest.mark.parametrize("name", [name for name in COMMANDS if name.split()[-1] in ("list", "ps", "show", "status")])
def test_list_and_show_have_json(name: str) -> None:
    assert "json" in _formats(name)


@pytest.mark.parametrize("name", [name for name in COMMANDS if "yaml" in _formats(name) and name != "store history"])
def test_json_and_yaml_are_one_document_with_the_same_values(shell: Shell, name: str) -> None:
    document = json.loads(shell.print(name, "--format=json"))
    assert document and document == yaml.safe_load(shell.print(name, "--format=yaml"))


@pytest.mark.parametrize("name", TABLES)
def test_table_at_80_columns_and_csv_have_whole_cells(shell: Shell, name: str) -> None:
    table = shell.print(name)
    header = next(line for line in table.splitlines() if line.isupper())
    columns = re.split(" {2,}", header)
    rows = list(csv.reader(io.StringIO(shell.print(name, "--format=csv"))))
    assert rows
    for row in rows:
        for column, cell in zip(columns, row, strict=True):
            is_abbreviated = (name, column) == ("trash list", "ID")
            assert is_abbreviated or set(cell.split()) <= set(table.split())
            assert "night shift" not in cell or cell == TEXT
            assert "2027" not in cell or cell == SHOWN_TIME
            assert "77" not in cell, "a member appears by its ID"


@pytest.mark.parametrize(
    ("width", "expected"),
    [
        (0, ["名前  TEXT", "-     one two-and-three four five six"]),
        (29, ["名前  TEXT", "-     one two-and-three four five six"]),
        (30, ["名前  TEXT", "-     one two-and-three four", "      five six"]),
    ],
)
def test_last_column_is_wrapped_where_that_helps(width: int, expected: list[str]) -> None:
    assert list(output._table_lines([["名前", "TEXT"], ["", "one two-and-three four five six"]], width)) == expected


def test_csv_keeps_line_breaks_but_no_control_sequences(capsys: pytest.CaptureFixture[str]) -> None:
    output.show([{"text": "one\ntwo\x1b[2K"}], ["text"], "csv")
    assert capsys.readouterr().out == '"one\ntwo\\x1b[2K"\n'


@pytest.mark.parametrize(
    ("time", "expected"),
    [
        (TIME, SHOWN_TIME),
        (1801418400.5, SHOWN_TIME),
        (None, ""),
        ("0001-01-01T00:00:00Z", ""),
        ("9999-12-31T23:59:59Z", "never"),
    ],
)
def test_time_has_one_format(time: str | float | None, expected: str) -> None:
    assert output.format_time(time) == expected


def test_no_command_has_its_own_tables_times_or_confirmations() -> None:
    own = re.compile(r"rich\.table|strftime|[:\"]%[FYH]|click\.confirm\(")
    dialogues = (
        "init",
        "join",
        "pool_source",
    )  # They set up the local host, with questions that are not about an effect.
    files = [path for path in (ROOT / "node/cli").rglob("*.py") if not path.name.startswith(("output", *dialogues))]
    assert [path.name for path in files if own.search(path.read_text())] == [], "use node/cli/output.py"


def test_command_with_a_destructive_verb_asks() -> None:
    assert {name for name in COMMANDS if name.split()[-1] in DESTRUCTIVE_VERBS} - set(ASKING) == HARMLESS


@pytest.mark.parametrize("name", ASKING)
def test_destructive_command_shows_its_effect_and_asks_before_any_change(shell: Shell, name: str) -> None:
    assert shell.run(name, answer="n\n") == 130
    effect, question, _rest = shell.output.partition("On the-remote: ")
    assert effect.strip() and question
    with pytest.raises(Changed):
        shell.run(name, answer="y\n")
    with pytest.raises(Changed):
        shell.run(name, "--yes")
    assert shell.output.startswith(effect.strip()) and question not in shell.output


@pytest.mark.parametrize("name", ASKING)
def test_without_a_terminal_a_command_does_what_the_manual_says(shell: Shell, name: str) -> None:
    refusing, routine = re.findall(r"^\| It .*", (ROOT / "doc/command-line.md").read_text(), re.MULTILINE)
    if re.search(f"`{name}( --[a-z-]+)?`", refusing):
        with pytest.raises(click.ClickException, match="no terminal to ask for confirmation. Use --yes"):
            shell.run(name, is_terminal=False)
        assert shell.run(name, is_terminal=False, answer="n\n") == 130
    else:
        assert re.search(f"`{name}( --[a-z-]+)?`", routine), "add the command to doc/command-line.md"
        with pytest.raises(Changed):
            shell.run(name, is_terminal=False)


def test_forced_removal_names_the_instances_and_the_certificate_first(shell: Shell) -> None:
    shell.run("cluster remove", answer="n\n")
    effect = shell.output.partition("On the-remote: ")[0]
    assert f"instance {NAME} of {MEMBER}" in effect and "the cluster certificate will be replaced" in effect
