"""Find a stack's Compose files and its name, and have `docker-compose config` merge and normalize them.

That program needs no Docker daemon for it. Debian 12 has version 1.29, and Debian 13 has version 2. Rejected:
`podman-compose config`, which leaves `env_file`, `extends` and relative paths unresolved, and the libraries on PyPI,
which validate a file but do not read `.env` or merge overrides.
"""

import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import yaml

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose.model import INACTIVE
from lxdnode.node.cli.output import escape_unprintable

_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_NAME_LINE = re.compile(r"""^name:[ \t]*["']?([^\s"']*).*$""", re.MULTILINE)


@dataclass(frozen=True)
class Files:
    """The absolute paths of a stack's Compose files, in the order of their merge."""

    paths: tuple[Path, ...]
    env_files: tuple[Path, ...] = ()
    profiles: tuple[str, ...] = ()

    @classmethod
    def find(cls, given: Sequence[str], env_files: Sequence[str] = (), profiles: Sequence[str] = ()) -> "Files":
        """Return the given files, else those in COMPOSE_FILE, else the current directory's with its override."""
        options = (tuple(Path(path).absolute() for path in env_files), tuple(profiles))
        given = given or list(filter(None, _setting(Path.cwd(), "COMPOSE_FILE").split(":")))
        if given:
            return cls(tuple(Path(path).absolute() for path in given), *options)
        for path in (Path(name).absolute() for name in _NAMES):
            if path.exists():
                overrides = (path.with_suffix(f".override{suffix}") for suffix in (".yaml", ".yml"))
                return cls((path, *[one for one in overrides if one.exists()][:1]), *options)
        raise ApiError("The current directory has no compose.yaml or docker-compose.yml. Name the file with --file")

    @property
    def directory(self) -> Path:
        """The directory from which relative paths start."""
        return self.paths[0].parent.resolve()

    def stack_name(self) -> str:
        """Return COMPOSE_PROJECT_NAME, else the files' `name`, else the name of their directory."""
        names = [self.directory.name, *(name for path in self.paths for name in _NAME_LINE.findall(_read(path)))]
        name = _setting(self.directory, "COMPOSE_PROJECT_NAME") or names[-1]
        if "$" in name:
            raise ApiError(f'The name of the stack, "{name}", cannot have variables. Use --name')
        return re.sub("[^a-z0-9_-]", "", name.lower()).lstrip("_-")

    def load(self, stack: str, services: Sequence[str] = ()) -> dict[str, Any]:
        """Return the merged document, without the services of inactive profiles, or raise ApiError."""
        command = ["docker-compose", f"--project-name={stack}", f"--project-directory={self.directory}"]
        command += [f"--env-file={path}" for path in self.env_files]
        with tempfile.TemporaryDirectory() as temporary:
            for number, path in enumerate(self.paths):
                text, count = _NAME_LINE.subn("", _read(path))
                if count:  # Version 1.29 refuses this key.
                    path = Path(temporary, f"{number}-{path.name}")
                    path.write_text(text)
                command.append(f"--file={path}")
            try:
                done = subprocess.run([*command, "config"], capture_output=True, text=True, stdin=subprocess.DEVNULL)
            except FileNotFoundError:
                raise ApiError(
                    "Cannot read Compose files without docker-compose. "
                    "Run: apt install --no-install-recommends docker-compose"
                ) from None
        if done.returncode:
            raise ApiError(f"docker-compose cannot read {self.paths[0]}:\n{done.stderr.strip()}")
        for line in done.stderr.splitlines():
            if "variable is not set" in line:  # Its other warnings are about what Docker would do.
                click.echo(escape_unprintable(f"Warning: {line}"), err=True)
        document: dict[str, Any] = _unescape(yaml.safe_load(done.stdout))
        defined = document.get("services") or {}
        active = set(self.profiles or _setting(self.directory, "COMPOSE_PROFILES").split(","))
        active.update(profile for name in services for profile in defined.get(name, {}).get("profiles") or ())
        enabled = {
            name: service
            for name, service in defined.items()
            if not service.get("profiles") or active & {"*", *service["profiles"]}
        }
        inactive = [name for name in defined if name not in enabled]
        return document | {"services": enabled, INACTIVE: inactive}


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except (OSError, UnicodeError) as error:
        raise ApiError(f"Cannot read {path}: {error}") from None


def _setting(directory: Path, name: str) -> str:
    """Return one of Compose's own variables, which `config` does not print, from the environment or from `.env`."""
    text = _read(directory / ".env") if (directory / ".env").is_file() else ""
    values = re.findall(rf"""^{name}=["']?([^\s"']*)""", text, re.MULTILINE)
    return os.environ.get(name) or (values[-1] if values else "")


def _unescape(value: Any) -> Any:
    """Undo the doubling of dollar signs, with which `config` makes its output a valid input."""
    if isinstance(value, dict):
        return {key: _unescape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_unescape(item) for item in value]
    return value.replace("$$", "$") if isinstance(value, str) else value
