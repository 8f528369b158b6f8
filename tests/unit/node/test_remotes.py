"""Which server and project a command of `lxd-node` uses, what completes its names, and what Ctrl-C does."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest
from click.shell_completion import get_completion_class

from lxdnode.node.cli import lxd_node
from lxdnode.node.cli.client import ApiError, Client
from lxdnode.node.cli.command_setup import HOST_COMMANDS

REMOTES = """
remotes:
  local: {addr: 'unix://', project: 007}
  far: {addr: 'unix:///far/unix.socket', project: blue}
  other: {addr: 'unix:///other/unix.socket'}
  images: {addr: 'https://images.example', protocol: simplestreams, public: true}
  sso: {addr: 'https://sso.example:8443', auth_type: oidc}
  keyless: {addr: 'https://keyless.example:8443'}
"""
FAR = {"LXC_REMOTE": "far"}
OPERATION = "/1.0/operations/1"


class FirstRequest(BaseException):
    """Ends a command, with the directory of the socket and the path."""


@pytest.fixture(autouse=True)
def configuration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    for name in ("LXD_DIR", "LXC_REMOTE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LXD_CONF", str(tmp_path))
    monkeypatch.setenv("LXD_GLOBAL_CONF", str(tmp_path / "global"))
    (tmp_path / "config.yml").write_text(REMOTES)
    return tmp_path / "config.yml"


def outcome(monkeypatch: pytest.MonkeyPatch, line: str, variables: dict[str, str] | None = None) -> str:
    """Return where a command sends its first request, or its error."""

    def exchange(client: Client, _method: str, path: str, *_rest: object) -> Any:
        raise FirstRequest(f"{client.socket.parent} {path}")

    monkeypatch.setattr(Client, "_exchange", exchange)
    for name, value in (variables or {}).items():
        monkeypatch.setenv(name, value)
    with pytest.raises((FirstRequest, ApiError, click.UsageError)) as raised:
        lxd_node.main(line.split(), standalone_mode=False)
    return raised.value.format_message() if isinstance(raised.value, click.UsageError) else str(raised.value)


@pytest.mark.parametrize(
    ("line", "variables", "expected"),
    [
        ("health web", {}, "/var/lib/lxd-node /1.0/instances/web?recursion=1&project=007"),
        ("health web", {"LXD_DIR": "/here"}, "/here /1.0/instances/web?recursion=1&project=007"),
        ("health web", FAR, "/far /1.0/instances/web?recursion=1&project=blue"),
        ("health far:web", {"LXD_DIR": "/here"}, "/far /1.0/instances/web?recursion=1&project=blue"),
        ("health far:web --project red", {}, "/far /1.0/instances/web?recursion=1&project=red"),
        ("health web --remote other", FAR, "/other /1.0/instances/web?recursion=1&project=default"),
        ("health far:", {}, "/far /1.0/instances?recursion=2&project=blue"),
        ("health local:web", FAR | {"LXD_DIR": "/here"}, "/here /1.0/instances/web?recursion=1&project=007"),
        ("health web --dir /here", FAR, "/here /1.0/instances/web?recursion=1&project=007"),
        ("health web --dir=", FAR, "/var/lib/lxd-node "),
        ("health web", FAR | {"LXD_DIR": "/far"}, "/far /1.0/instances/web?recursion=1&project=blue"),
        ("status far:", {}, "/far /1.0/health-checks"),
        ("protect far:web", {}, "/far /1.0/instances/web?project=blue"),
        ("move far:web --target m1", {}, "/far /1.0/instances/web?project=blue"),
        ("project create far:new", {}, "/far /1.0/profiles/default"),
        ("launch nginx:1 far:web", {}, "/far /1.0/profiles/default?project=blue"),
        ("backup run far: web", {}, "/far /1.0/backup-status?project=blue"),
        ("trash delete far:a far:b", {}, "/far /1.0/trash?project=blue"),
        ("compose ps --name shop far:", {}, "/far /1.0"),
        ("load-balancer show far:net fd00::1", {}, "/far /1.0/networks/net/load-balancers/fd00%3A%3A1?project=blue"),
        ("auth group delete local:a:b", {}, "/var/lib/lxd-node /1.0/auth/groups/a%3Ab"),
        ("history --dir /here revert 1", FAR, "/here /1.0/history/1/revert"),
        ("history --remote far revert 1", {}, "/far /1.0/history/1/revert"),
        ("history revert other:1", FAR | {"LXD_DIR": "/here"}, "/other /1.0/history/1/revert"),
        ("history far: --diff", {}, "/far /internal/history"),
        ("doctor", FAR, "/var/lib/lxd-node /1.0"),
        ("doctor far:", {}, "/far /1.0"),
        ("shutdown", FAR, "/var/lib/lxd-node /1.0"),
        ("failover drain", FAR | {"LXD_DIR": "/here"}, "/here /1.0"),
        ("cluster recover", FAR, "/var/lib/lxd-node /internal/cluster/recover"),
        ("health web", FAR | {"LXD_DIR": "/here"}, 'LXD_DIR is /here, but the default remote is "far"'),
        ("health far:web --dir /here", {}, "--dir names a daemon of this host"),
        ("health far:web --remote other", {}, "A command can use only one remote"),
        ("trash delete far:a b", {}, "A command can use only one remote"),
        ("trash delete a far:b", {}, "A command can use only one remote"),
        ("health farr:web", {}, 'The remote "farr" doesn\'t exist'),
        ("health :web", {}, 'The remote "" doesn\'t exist'),
        ("health web --remote=", {}, 'The remote "" doesn\'t exist'),
        ("status far", {}, "Got unexpected extra argument (far)"),
        ("logs far:", {}, "Missing argument"),
        ("status images:", {}, 'The remote "images" is an image server'),
        ("status sso:", {}, 'The remote "sso" logs in with oidc'),
        ("status keyless:", {}, 'Cannot load the certificates for the remote "keyless"'),
        ("shutdown --remote far", {}, "No such option"),
    ],
)
def test_choice_of_server(monkeypatch: pytest.MonkeyPatch, line: str, variables: dict[str, str], expected: str) -> None:
    assert outcome(monkeypatch, line, variables).startswith(expected)


@pytest.mark.parametrize(
    ("line", "default", "message", "remote"),
    [
        ("protect far:web", "local", "No. Run: lxc config set a=b", "far"),
        ("protect local:web", "far", 'No. See "lxd-node backup list"', "local"),
        ("protect far:web", "far", "No. Run: lxc config set a=b", ""),
        ("protect web", "far", "No. Run: lxc config set a=b", ""),
        ("protect far:web", "local", "Instance not found", ""),
        ("protect far:web", "local", 'The remote "far" has changed. See "lxc info" on a member', ""),
    ],
)
def test_suggested_command_does_not_silently_go_to_another_server(
    monkeypatch: pytest.MonkeyPatch, line: str, default: str, message: str, remote: str
) -> None:
    def refuse(*_arguments: object) -> None:
        raise ApiError(message)

    monkeypatch.setattr(Client, "request", refuse)
    assert outcome(monkeypatch, line, {"LXC_REMOTE": default}).partition("lxd-node remote switch ")[2] == remote


def test_status_says_that_its_remedies_are_for_its_remote(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    finding = {"impact": "risk", "members": [], "message": "Lost", "remedy": "Run: lxd-node cluster remove beta"}
    report = {"findings": [finding | {"is_acknowledged": False, "incident": None}], "unchecked": {}, "protection": {}}
    monkeypatch.setattr(Client, "request", lambda *_: report)
    lxd_node.main(["status", "far:"], standalone_mode=False)
    assert capsys.readouterr().out.endswith("lxd-node remote switch far\n")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (None, "/var/lib/lxd-node /1.0/trash?project=default"),
        ("", "/var/lib/lxd-node /1.0/trash?project=default"),
        ("remotes: {}", "/var/lib/lxd-node /1.0/trash?project=default"),
        (f"default-remote: far{REMOTES}", "/far /1.0/trash?project=blue"),
        ("default-remote: shared", "/shared /1.0/trash?project=default"),
        ("remotes: [", "Cannot read the current remote"),
        ("remotes: [local]", "Cannot read the current remote"),
    ],
)
def test_configuration_of_lxc(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str | None, expected: str) -> None:
    monkeypatch.delenv("LXD_CONF")
    for directory in (".config/lxc", "global"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / "global/config.yml").write_text("remotes: {shared: {addr: 'unix:/shared/unix.socket'}}")
    if text is not None:
        (tmp_path / ".config/lxc/config.yml").write_text(text)
    assert outcome(monkeypatch, "trash list", {"HOME": str(tmp_path)}).startswith(expected)


def commands(command: click.Command = lxd_node, path: str = "") -> Iterator[tuple[str, click.Command]]:
    for name, child in getattr(command, "commands", {}).items():
        yield f"{path}{name}", child
        yield from commands(child, f"{path}{name} ")


def test_no_command_has_a_fixed_default_project() -> None:
    options = (one for _path, command in commands() for one in command.params if one.name == "project")
    assert not any(isinstance(one.default, str) for one in options)


def test_every_command_has_remotes_or_is_about_the_host() -> None:
    without = {
        path
        for path, command in commands()
        if not isinstance(command, click.Group) and "remote" not in [one.name for one in command.params]
    }
    assert {"store" if path.startswith("store ") else path for path in without} == HOST_COMMANDS | {
        "completion",
        "version",
    }


@pytest.mark.parametrize(
    ("words", "path", "expected"),
    [
        ("logs w", "/var/lib/lxd-node /1.0/instances?recursion=1&project=007", "web"),
        ("logs --project red --remote far w", "/far /1.0/instances?recursion=1&project=red", "web"),
        ("logs far : w", "/far /1.0/instances?recursion=1&project=blue", "web"),
        ("logs far :", "/far /1.0/instances?recursion=1&project=blue", "web"),
        ("logs f", "/var/lib/lxd-node /1.0/instances?recursion=1&project=007", "far:"),
        ("trash restore --dir /here w", "/here /1.0/trash?recursion=1&project=007", "web"),
        ("launch nginx : 1 far : new --target m", "/far /1.0/cluster/members?recursion=1&project=blue", "m1"),
        ("backup target show w", "/var/lib/lxd-node /1.0/backup-targets?recursion=1&project=007", "web"),
        ("backup target add w", "", ""),
        ("project create w", "", ""),
        ("project create far : new --storage w", "/far /1.0/storage-pools?recursion=1&project=blue", "web"),
        ("protect far : w", "/far /1.0/instances?recursion=1&project=blue", "web"),
        ("move far : web --target m", "/far /1.0/cluster/members?recursion=1&project=blue", "m1"),
        ("stop far : w", "/far /1.0/instances?recursion=1&project=blue", "web"),
        ("exe", "", "exec"),
        ("cluster ad", "", "add"),
        ("cluster show m", "/var/lib/lxd-node /1.0/cluster/members?recursion=1&project=007", "m1"),
        ("status o", "", "other:"),
        ("status --remote i", "", ""),
        ("logs missing : w", "", ""),
    ],
)
def test_completion(monkeypatch: pytest.MonkeyPatch, words: str, path: str, expected: str) -> None:
    asked = []

    def request(client: Client, _method: str, path: str) -> Any:
        asked.append(f"{client.socket.parent} {path}")
        return [{"name": name, "server_name": "m1"} for name in ("web", "w$(reboot)", "w\x1b")]

    monkeypatch.setattr(Client, "request", request)
    monkeypatch.setenv("COMP_WORDS", f"lxd-node {words}")
    monkeypatch.setenv("COMP_CWORD", str(len(words.split())))
    bash = get_completion_class("bash")
    assert bash is not None
    assert bash(lxd_node, {}, "lxd-node", "").complete().replace("plain,", "") == expected
    assert "".join(asked) == path


@pytest.fixture
def default_interrupt() -> Iterator[None]:
    """A shell ignores SIGINT in background jobs, and the tests may be one."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("default_interrupt")
@pytest.mark.parametrize("moment", ["POST", "between", "GET"])
@pytest.mark.parametrize(
    ("status", "message"), [(200, "was cancelled"), (400, "not cancelled: No. See: lxd-node operation")]
)
def test_interrupt_cancels_the_operation(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], moment: str, status: int, message: str
) -> None:
    deleted = []

    def reach(point: str) -> None:
        if point == moment:
            os.kill(os.getpid(), signal.SIGINT)

    def exchange(_client: Client, method: str, path: str, *_rest: object) -> tuple[int, bytes, str]:
        reach(method)
        if method == "DELETE":
            deleted.append(path)
            return status, b'{"error": "No"}', ""
        return 202, json.dumps({"type": "async", "operation": OPERATION}).encode(), ""

    @click.command()
    def command() -> None:
        client = Client(Path("/here"))
        operation = client.start("POST", "/1.0/images")
        reach("between")
        client.wait(operation)

    monkeypatch.setattr(Client, "_exchange", exchange)
    with pytest.raises(click.Abort):
        command.main([], standalone_mode=False)
    assert deleted == [OPERATION]
    assert message in capsys.readouterr().err
