"""`lxd-node` uses the current project of `lxc`."""

from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from lxdnode.node.cli import lxd_node
from lxdnode.node.cli.arguments import current_project
from lxdnode.node.cli.client import ApiError


@pytest.mark.parametrize(
    ("text", "project"),
    [
        (None, "default"),
        ("", "default"),
        ("remotes: {}", "default"),
        ("remotes: {local: {addr: 'unix://', project: staging}}", "staging"),
        ("remotes: {local: {project: 007}}", "007"),
        ("default-remote: far\nremotes: {far: {project: other}, local: {addr: 'unix://'}}", "default"),
    ],
)
@pytest.mark.parametrize(("variable", "subdirectory"), [("LXD_CONF", ""), ("HOME", ".config/lxc")])
def test_project_is_that_of_the_local_remote(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variable: str, subdirectory: str, text: str | None, project: str
) -> None:
    monkeypatch.delenv("LXD_CONF", raising=False)
    monkeypatch.setenv(variable, str(tmp_path))
    (tmp_path / subdirectory).mkdir(parents=True, exist_ok=True)
    if text is not None:
        (tmp_path / subdirectory / "config.yml").write_text(text)
    assert current_project() == project


@pytest.mark.parametrize("text", ["remotes: [", "remotes: [local]"])
def test_unreadable_configuration_is_an_error(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, text: str) -> None:
    monkeypatch.setenv("LXD_CONF", str(tmp_path))
    (tmp_path / "config.yml").write_text(text)
    with pytest.raises(ApiError, match="use --project"):
        current_project()


def options(command: click.Command) -> Iterator[click.Parameter]:
    yield from command.params
    if isinstance(command, click.Group):
        for subcommand in command.commands.values():
            yield from options(subcommand)


def test_no_command_has_a_fixed_default_project() -> None:
    assert not any(isinstance(one.default, str) for one in options(lxd_node) if one.name == "project")
