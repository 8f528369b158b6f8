"""Run `config` of Docker's Compose program, which merges and normalizes Compose files.

That program needs no Docker daemon for it. Debian 12 has version 1.29, and Debian 13 has version 2. Rejected:
`podman-compose config`, which leaves `env_file`, `extends` and relative paths unresolved, and the libraries on PyPI,
which validate a file but do not read `.env` or merge overrides.
"""

import json
import os
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from lxdnode.node.cli.client import ApiError

HOW_TO_GET_VERSION_2 = (
    "To get Compose 2, save the program from https://github.com/docker/compose/releases as "
    "/usr/local/bin/docker-compose, and make it executable. Or add Docker's package repository, and run: "
    "apt install --no-install-recommends docker-ce-cli docker-compose-plugin"
)
_UNSET = re.compile(r'The \\?"?(\w+)\\?"? variable is not set')
_NO_REMOTE_FILES = {"COMPOSE_EXPERIMENTAL_GIT_REMOTE": "false", "COMPOSE_EXPERIMENTAL_OCI_REMOTE": "false"}
"""Version 2 fetches a remote `include` with git, and passes it `.env`, whose GIT_SSH_COMMAND can be any command."""


@dataclass(frozen=True)
class Program:
    """An installed Compose program. Version 1 reads some files differently from today's Docker."""

    command: tuple[str, ...]
    is_version_1: bool

    @classmethod
    def find(cls) -> "Program":
        """Return version 2 or later under either of its names, or else version 1. Raises ApiError if there is none."""
        plugin = cls._probe("docker", "compose")
        # Podman's `docker compose` can stand for version 1, or for podman-compose.
        program = plugin if plugin and not plugin.is_version_1 else cls._probe("docker-compose")
        if not program:
            raise ApiError(
                "Cannot read Compose files without docker-compose. "
                "Run: apt install --no-install-recommends docker-compose"
            )
        return program

    @classmethod
    def _probe(cls, *command: str) -> "Program | None":
        try:
            done = _run([*command, "version", "--short"])
        except OSError:
            return None
        if done.returncode or len(done.stdout.split()) != 1:
            return None
        return cls(command, done.stdout.startswith("1."))  # Some builds of version 2 call themselves "dev".


@dataclass(frozen=True)
class Reader:
    """Runs `docker-compose config` to read the Compose files of one stack. The methods raise ApiError."""

    program: Program
    stack: str
    directory: Path
    env_files: tuple[Path, ...]

    def document(
        self, paths: Sequence[Path], profiles: Sequence[str] = (), services: Sequence[str] = (), override: object = None
    ) -> tuple[dict[str, Any], list[str]]:
        """Return the merged document, and the variables in it that are not set.

        Version 1 returns everything. Version 2 returns the services of `profiles`, or `services` with their
        dependencies, and only the volumes and networks that those use. `override` is a document to merge last.
        """
        paths = [*paths, Path("-")] if override else paths
        stdin = json.dumps(override, ensure_ascii=False)
        if self.program.is_version_1:
            done = self._config(paths, "config", stdin=stdin)
            document = yaml.safe_load(done.stdout)
        else:
            options = [f"--profile={profile}" for profile in profiles]
            # The YAML of version 2 has plain values, such as "=", that mean something else to PyYAML.
            done = self._config(paths, *options, "config", "--format=json", "--", *services, stdin=stdin)
            document = json.loads(done.stdout)
            for name, service in (document.get("services") or {}).items():
                document["services"][name] = {key: value for key, value in service.items() if value is not None}
        return _unescape(document), _UNSET.findall(done.stderr)

    def service_names(self, paths: Sequence[Path]) -> list[str]:
        """Return the services of all profiles. Version 2 does not need their `env_file` for this."""
        return self._config(paths, "--profile=*", "config", "--services").stdout.split()

    def expand(self, text: str) -> str:
        """Return a text with its variables filled in."""
        if "$" not in text:
            return text
        document, _unset = self.document((), override={"services": {"a": {"image": "a", "labels": {"a": text}}}})
        return str(document["services"]["a"]["labels"]["a"])

    def _config(self, paths: Sequence[Path], *arguments: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
        command = [*self.program.command, f"--project-name={self.stack}", f"--project-directory={self.directory}"]
        command += [f"--env-file={path}" for path in self.env_files]
        command += [f"--file={path}" for path in paths]
        # Version 2 sets this variable by itself.
        done = _run([*command, *arguments], stdin, COMPOSE_PROJECT_NAME=self.stack, **_NO_REMOTE_FILES)
        if done.returncode:
            lines = [f"Cannot read the Compose files in {self.directory}:"]
            lines += [line for line in done.stderr.strip().splitlines() if "level=warning" not in line]
            if self.program.is_version_1:
                lines.append("This is docker-compose 1. If the file works with Docker, it needs Compose 2.")
                lines.append(HOW_TO_GET_VERSION_2)
            raise ApiError("\n".join(lines))
        return done


def _run(command: Sequence[str], stdin: str = "", **variables: str) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(command, capture_output=True, text=True, input=stdin, env=os.environ | variables)


def _unescape(value: Any) -> Any:
    """Undo the doubling of dollar signs, with which `config` makes its output a valid input."""
    if isinstance(value, dict):
        return {key: _unescape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_unescape(item) for item in value]
    return value.replace("$$", "$") if isinstance(value, str) else value
