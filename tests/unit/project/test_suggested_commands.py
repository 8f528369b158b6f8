"""An administrator can paste a suggested command as root, whatever names a tenant has chosen."""

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.cli.output import echo
from lxdnode.node.diagnostics.resource_checks import _orphans_of

ROOT = Path(__file__).parents[3]
HOSTILE = [
    "a;touch${IFS}pasted;b",
    "$(touch pasted)",
    "`touch pasted`",
    'a";touch pasted;"',
    "a';touch pasted;'",
    "a\ntouch pasted",
    "a b>pasted",
    "a. Run: lxc list, and b",
    "\x1b[2Jé\\!*",
]
UNQUOTED = re.compile(
    r"""(?:^|["(]|: |[Rr]un |\n +)(?:lxc|lxd-node|zfs|zpool)[ ]"""
    r"(?!on |connects |cannot |does |has |is )[a-z]"  # These words begin a sentence about the program.
    r"""(?:(?![.,:] | on )[^"()\n])*\0"""
)
"""A command that has a variable, written as NUL, before its end."""
UNQUOTED_OPTION = re.compile(r"(?<=[ \"])--[a-z][a-z-]+ \0")
"""An option whose value is a variable, in a sentence that suggests only the option."""
PRINTS = re.compile(r"print|click\.(echo|secho|echo_via_pager)|sys\.std(out|err)(\.buffer)?\.write(lines)?")
EXEMPT = {ROOT / "node/cli" / name for name in ("lxc.py", "mistakes.py")}
"""These modules correct a command line, so their suggestions only repeat words that the user has just typed."""


def _paste(line: str, directory: Path) -> list[str]:
    """Run a line in bash, and return the arguments that `lxd-node` has received."""
    script = f"lxd-node() {{ printf '%s\\0' \"$@\"; }}; {line}"
    done = subprocess.run(["bash", "-c", script], cwd=directory, capture_output=True, text=True, check=False)
    assert not list(directory.iterdir()), f"the shell has run a part of a name: {line}"
    return done.stdout.split("\0")[:-1]


@pytest.mark.parametrize("name", HOSTILE)
def test_the_shell_takes_names_literally(name: str, tmp_path: Path) -> None:
    command = shell_command("lxd-node move", name, project=name)
    assert _paste(command, tmp_path) == ["move", name, "--project", name]
    assert command.isprintable()
    assert '"' not in command
    assert _paste(f'"{command}"', tmp_path) == []  # Copied with the quotes that a message puts around it.


@pytest.mark.parametrize("name", HOSTILE)
def test_the_remedy_for_an_orphaned_volume_can_be_pasted(name: str, tmp_path: Path) -> None:
    volume = f"default/custom/blue_{name}"
    commands = re.findall(r"lxd-node [^,]*", _orphans_of("default", [volume]).remedy)
    assert [_paste(command, tmp_path) for command in commands] == [["adopt", volume], ["forget", volume]]


@pytest.mark.parametrize(
    ("name", "expected"),
    [("web", "lxc stop web --force --project shop"), ("--all", "lxc stop --force --project shop -- --all")],
)
def test_a_name_is_never_taken_for_an_option(name: str, expected: str) -> None:
    assert shell_command("lxc stop", name, flags="--force", target="", project="shop") == expected


def _unquoted_lines(source: str) -> Iterator[int]:
    """Yield the lines of the f-strings that put anything but a constant or a quoted word into a command."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            text = "".join(map(_text_of, node.values))
            if UNQUOTED.search(text) or UNQUOTED_OPTION.search(text):
                yield node.lineno


def _text_of(part: ast.expr) -> str:
    if isinstance(part, ast.FormattedValue):
        return "SAFE" if re.fullmatch(r"(\w+\.)?[A-Z_]+|quote_word\(.*\)", ast.unparse(part.value)) else "\0"
    assert isinstance(part, ast.Constant)
    return str(part.value)


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("f'Recover it with: lxd-node adopt {name}'", True),
        ("""f'Run "lxc start web --project {project}"'""", True),
        ("""f'Run "lxc start web" on {member}'""", False),
        ("f'Run: lxc config set {KEY}=1'", False),
        ("f'Keep the volume, or pass --bind {path}'", True),
        ("f'Keep the volume, or pass --bind {quote_word(path)}'", False),
    ],
)
def test_the_scan_finds_variables_in_commands(source: str, is_found: bool) -> None:
    assert bool(list(_unquoted_lines(source))) == is_found


def test_suggested_commands_come_from_shell_command() -> None:
    paths = [path for package in ("api", "node", "drivers") for path in (ROOT / package).rglob("*.py")]
    sources = {path: path.read_text() for path in paths if "node_modules" not in path.parts and path not in EXEMPT}
    assert sources
    found = [f"{path}:{line}" for path, source in sources.items() for line in _unquoted_lines(source)]
    assert not found, "build these commands with drivers.suggestions.shell_command"


def test_commands_print_only_through_the_output_module() -> None:
    paths = set((ROOT / "node/cli").rglob("*.py")) - {ROOT / "node/cli/output.py"}
    assert paths
    found = [
        f"{path}:{node.lineno}"
        for path in sorted(paths)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Name | ast.Attribute) and PRINTS.fullmatch(ast.unparse(node))
    ]
    assert not found, "print with node.cli.output.echo, which escapes control characters"


def test_names_cannot_control_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    echo("a\x1b]0;title\x07\r\tb\nc")
    assert capsys.readouterr().out == "a\\x1b]0;title\\x07\\r\tb\nc\n"
