"""Which command lines `lxd-node` passes to `lxc`, with which server, and how the help lists them."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import click
import pytest

from lxdnode.node.cli import lxc, lxd_node, overview
from lxdnode.node.cli.client import ApiError, Client

REMOTES = """
remotes:
  far: {addr: 'unix:///far/unix.socket'}
  distros: {addr: 'https://images.example', protocol: simplestreams, public: true}
aliases:
  ps: list -c n
"""
DEFAULT = "/var/lib/lxd-node/unix.socket"
CHECK_SOCKET = Client.check_socket


class Executed(BaseException):
    """Stands for the end of this process, with the socket, the remote and the words that `lxc` gets."""


@pytest.fixture(autouse=True)
def fake_lxc(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    def execute(_program: str, words: list[str], environment: dict[str, str]) -> None:
        raise Executed(" ".join([environment["LXD_SOCKET"], environment.get("LXC_REMOTE", "-"), *words[1:]]))

    def request(_client: Client, _method: str, path: str) -> list[dict[str, str]]:
        if not path.startswith("/1.0/images/aliases?"):
            raise ApiError("Not found", 404)
        return [{"name": "busybox"}]

    for name in ("LXD_DIR", "LXC_REMOTE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("LXD_CONF", str(tmp_path))
    monkeypatch.setenv("LXD_GLOBAL_CONF", str(tmp_path / "global"))
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "config.yml").write_text(REMOTES)
    (tmp_path / "lxc").write_text('#!/bin/sh\necho "$LXC_REMOTE"\n')
    (tmp_path / "lxc").chmod(0o755)
    monkeypatch.setattr(os, "execve", execute)
    monkeypatch.setattr(signal, "signal", lambda *_arguments: None)
    monkeypatch.setattr(Client, "request", request)
    monkeypatch.setattr(Client, "check_socket", lambda _client: None)


def outcome(line: str) -> str:
    with pytest.raises((Executed, ApiError, click.UsageError)) as raised:
        lxd_node.main(line.split(), standalone_mode=False)
    return str(raised.value)


@pytest.mark.parametrize(
    "line",
    [
        "list",
        "--project blue list",
        "exec web -- ls --dir /",
        "cluster add beta",
        "cluster restore beta",
        "project switch blue",
        "move web new",
        "move web --storage fast",
        "launch distros:debian/12 web --target beta",
        "launch -c limits.cpu=1 distros:alpine",
        "launch unknown:debian/12 web",
        "launch ubuntu:24.04 web --vm",
        "launch busybox web -e",
        "launch busybox web -d root,size=5GiB",
        "exec web -- mount -it tmpfs -o size=1G",
        "launch 0123456789ab web",
        "-v list",
        "ps",
        "exec --user 1 --cwd /srv -t web cat -",
        "config set web environment.OPTIONS=mode=1,size=1G",
    ],
)
def test_lxc_gets_the_command_line_unchanged(line: str) -> None:
    assert outcome(line) == f"{DEFAULT} - {line}"


@pytest.mark.parametrize(
    "line",
    [
        "init",
        "cluster list",
        f"cluster restore {__file__}",
        "cluster restore --yes missing.db",
        "project create list",
        "move web --target beta --project=blue",
        "launch nginx web",
        "launch ubuntu:24.04 web",
        "launch registry.example:5000/app web",
        "launch busybox web --publish 80:80",
        "launch -e A=b busybox web",
        "launch busybox web -- sleep 9",
        "compose exec web list",
    ],
)
def test_own_command_is_not_passed_on(line: str) -> None:
    assert lxc.words_for_lxc(lxc.parse(line.split())) is None


@pytest.mark.parametrize(
    ("line", "variables", "expected"),
    [
        ("delete web", {"LXD_SOCKET": "/lxd/unix.socket"}, f"{DEFAULT} - delete web"),
        ("delete web", {"LXD_DIR": "/here"}, "/here/unix.socket - delete web"),
        ("delete web --dir /here", {"LXC_REMOTE": "far"}, "/here/unix.socket local delete web"),
        ("exec -t --remote far web -- ls", {}, f"{DEFAULT} far exec -t web -- ls"),
        ("exec web -t -- ls --dir /", {}, f"{DEFAULT} - exec web -t -- ls --dir /"),
        ("--remote=far delete web", {}, f"{DEFAULT} far delete web"),
        ("project switch blue --remote far", {}, f"{DEFAULT} - project switch far:blue"),
        ("project delete -v blue --remote far", {}, f"{DEFAULT} - project delete -v far:blue"),
        ("project delete b --project b --remote far", {}, f"{DEFAULT} - project delete far:b --project b"),
        ("exec web git pull --remote far", {}, "It is unclear whether --remote"),
        ("exec web rm --dir /here x", {}, "It is unclear whether --dir"),
        ("exec web app --project blue", {}, "It is unclear whether --project"),
        ("help exec web -- reboot", {}, f"{DEFAULT} - exec web --help"),
        ("launch busybox web --no-start", {}, f"{DEFAULT} - init busybox web"),
        ("help config set", {}, f"{DEFAULT} - config set --help"),
        ("remote switch local", {"LXD_DIR": "/here", "LXC_REMOTE": "far"}, "/here/unix.socket far remote switch"),
        ("delete web", {"LXD_DIR": "/here", "LXC_REMOTE": "far"}, "LXD_DIR is /here, but the default remote"),
        ("delete web --dir /here --remote far", {}, "--dir names a daemon of this host"),
        ("delete web --remote farr", {}, 'The remote "farr" doesn\'t exist'),
        ("delete web --remote", {}, "Option '--remote' requires"),
    ],
)
def test_choice_of_server(monkeypatch: pytest.MonkeyPatch, line: str, variables: dict[str, str], expected: str) -> None:
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert outcome(line).startswith(expected)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("exec web grep -v x", "-- COMMAND"),
        ("launch nginx web -p 8080:80", "--publish 8080:80"),
        ("launch busybox web -d root,size=5G", "size=5GiB"),
        ("config set web limits.memory 1G", "limits.memory=1GiB"),
        ("config set web onboot=1", "boot.autostart=true"),
        ("volume create data", "storage volume create"),
        ("shutdown web", "lxd-node stop web"),
        ("status web", "lxd-node info web"),
        ("init busybox web", "--no-start"),
        ("--project blue status", "Put --project after the command"),
    ],
)
def test_mistake_gets_advice(line: str, advice: str) -> None:
    assert advice in outcome(line)


@pytest.mark.parametrize("line", ["launch busybox web --publish 80:80", "launch busybox local:web"])
def test_alias_is_not_downloaded_from_a_registry(monkeypatch: pytest.MonkeyPatch, line: str) -> None:
    root = {"devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}}
    monkeypatch.setattr(Client, "request", lambda _client, _method, _path: root)
    monkeypatch.setattr(Client, "exists", lambda _client, path: path.startswith("/1.0/images/aliases/busybox?"))
    assert "write docker.io/library/busybox:latest" in outcome(line)


@pytest.mark.parametrize("line", ["cluster restore folder", "cluster restore config.yml --force"])
def test_member_is_not_taken_for_a_backup(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, line: str) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "folder").mkdir()
    assert outcome(line) == f"{DEFAULT} - {line}"


def test_lxc_that_ignores_the_chosen_remote_is_not_run(tmp_path: Path) -> None:
    (tmp_path / "lxc").write_text("#!/bin/sh\necho local\n")
    assert outcome("delete web --remote far").endswith("Run: lxd-node remote switch far")


@pytest.mark.parametrize(
    ("line", "needs_daemon"),
    [
        ("list", True),
        ("config set core.https_address :8443", True),
        ("launch distros:debian/12 web", True),
        ("exec web -- ping far:", True),
        ("list --help", False),
        ("config", False),
        ("remote list", False),
        ("image list distros:", False),
        ("stop far:web", False),
        ("list --remote far", False),
    ],
)
def test_stopped_daemon_gets_the_usual_advice(monkeypatch: pytest.MonkeyPatch, line: str, needs_daemon: bool) -> None:
    monkeypatch.setattr(Client, "check_socket", CHECK_SOCKET)
    monkeypatch.setenv("LXD_DIR", "/missing")
    assert ("Is the daemon running?" in outcome(line)) == needs_daemon


def test_missing_lxc_names_its_package(tmp_path: Path) -> None:
    (tmp_path / "lxc").unlink()
    assert "apt install lxd-client" in outcome("list")


def test_help_lists_each_command_once() -> None:
    listed = [name for section in overview.SECTIONS.values() for name in section]
    assert sorted(listed) == sorted([*lxd_node.commands, *lxc.COMMANDS, "help"])


@pytest.mark.parametrize(
    ("words", "variables", "expected"),
    [
        (["help"], {}, "Daily commands:"),
        ([], {"_LXD_NODE_COMPLETE": "bash_complete", "COMP_WORDS": "lxd-node ", "COMP_CWORD": "1"}, "plain,exec"),
    ],
)
def test_list_of_commands_imports_no_command(words: list[str], variables: dict[str, str], expected: str) -> None:
    program = "from lxdnode.node import cli; cli._LazyCommands.__getitem__ = None; cli.main()"
    command = [sys.executable, "-c", program, *words]
    assert expected in subprocess.check_output(command, env=os.environ | variables, text=True)
