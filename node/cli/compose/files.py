"""Find a stack's Compose files and its name, and read the files with either version of Compose."""

import os
import re
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import selection, sources, version_1
from lxdnode.node.cli.compose.model import INACTIVE, Json
from lxdnode.node.cli.compose.program import Program, Reader
from lxdnode.node.cli.output import echo

_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
_PLACEHOLDER = "lxd-node.external-volumes"
_NAME_LINE = re.compile(r"""^name:[ \t]*["']?((?:\$\{.*\}|[^\s"'])*).*$""", re.MULTILINE)


@dataclass(frozen=True)
class Files:
    """The absolute paths of a stack's Compose files, in the order in which they are merged, and their options.

    `found_in` is the directory in which the files were discovered, or None if the user has named the files.
    """

    paths: tuple[Path, ...]
    env_files: tuple[Path, ...] = ()
    profiles: tuple[str, ...] = ()
    found_in: Path | None = None

    @classmethod
    def find(cls, given: Sequence[str], env_files: Sequence[str] = (), profiles: Sequence[str] = ()) -> "Files":
        """Find the Compose files: `given`, else COMPOSE_FILE, else the current directory's file and override."""
        variables = _absolute(env_files or os.environ.get("COMPOSE_ENV_FILES", "").split(","))
        for path in variables:
            if not path.exists():
                raise ApiError(f"Cannot read the variables in {path}, because that file does not exist")
        paths = _absolute(given or _setting(Path.cwd(), variables, "COMPOSE_FILE").split(":"))
        found_in = None if given or os.environ.get("COMPOSE_FILE") else Path.cwd()
        return cls(paths or _default_paths(), variables, tuple(profiles), found_in)

    @property
    def directory(self) -> Path:
        """The directory from which the relative paths in the Compose files start."""
        return self.paths[0].parent.resolve()

    def stack_name(self) -> str:
        """Return COMPOSE_PROJECT_NAME, else the files' `name`, else the name of their directory."""
        name = _setting(self.directory, self.env_files, "COMPOSE_PROJECT_NAME")
        if not name:
            written = [found for path in self.paths for found in _NAME_LINE.findall(sources.read(path))]
            name = _expand(self.directory, self.env_files, written[-1]) if written else ""
        return re.sub("[^a-z0-9_-]", "", (name or self.directory.name).lower()).lstrip("_-")

    def inputs(self, stack: str) -> Iterator[Path]:
        """Yield each existing file that Compose may read for the stack, so that the caller can refuse the file.

        These are the Compose files, `.env` or its replacements, and what `env_file`, `extends` and `include` name.
        Each file is yielded before it is opened. Symlinks are not resolved.
        """
        return (source.path for source in sources.find(self._reader(stack), self.paths))

    def load(self, stack: str, services: Sequence[str] = ()) -> Json:
        """Return the merged Compose document, or raise ApiError.

        The services of inactive profiles are left out. Only their names are listed, under the key INACTIVE.

        Args:
            stack: The name of the stack.
            services: Services that are active whatever their profile is, together with their dependencies.
        """
        reader = self._reader(stack)
        listed = self.profiles or _setting(self.directory, self.env_files, "COMPOSE_PROFILES").split(",")
        profiles = [profile.strip() for profile in listed if profile.strip()]
        load = self._load_with_version_1 if reader.program.is_version_1 else self._load_with_version_2
        document, names, unset = load(reader, profiles, services)
        for variable in dict.fromkeys(unset):
            echo(f"Warning: the variable {variable} is not set, so it is empty", err=True)
        return document | {INACTIVE: sorted(set(names) - document["services"].keys())}

    def variable(self, stack: str, name: str) -> str | None:
        """Return a variable as the Compose files see it, or None if it is not set."""
        is_valid = re.fullmatch("[A-Za-z_][A-Za-z0-9_]*", name)
        text = self._reader(stack).expand(f"${{{name}+=}}${{{name}-}}") if is_valid else ""
        return text[1:] if text else os.environ.get(name)

    def _reader(self, stack: str) -> Reader:
        return Reader(Program.find(), stack, self.directory, self.env_files)

    def _load_with_version_2(
        self, reader: Reader, profiles: Sequence[str], services: Sequence[str]
    ) -> tuple[Json, list[str], list[str]]:
        """Return the document with the active services, the names of all services, and the unset variables."""
        # Version 2 leaves out a volume that no active service mounts, but `down --volumes` must spare an external one.
        mounts = [f"{key}:/{key}" for path in self.paths for key in sources.external_volumes(path)]
        override = {"services": {_PLACEHOLDER: {"image": "none", "volumes": sorted(set(mounts))}}}
        document, unset = reader.document(self.paths, profiles, override=override if mounts else None)
        document["services"] = document.get("services") or {}
        document["services"].pop(_PLACEHOLDER, None)
        names = reader.service_names(self.paths)
        selection.check_names(names, services)
        if inactive := [name for name in services if name not in document["services"]]:
            named, _unset = reader.document(self.paths, profiles, inactive)
            for section in named.keys() & {"services", "networks", "volumes", "secrets", "configs"}:
                document[section] = named[section] | document.get(section, {})
        return document, names, unset

    def _load_with_version_1(
        self, reader: Reader, profiles: Sequence[str], services: Sequence[str]
    ) -> tuple[Json, list[str], list[str]]:
        """Return the same as `_load_with_version_2`, or refuse files for which the result would differ."""
        version_1.refuse(["--env-file: only the last file would be read"] if self.env_files[1:] else ())
        version_1.refuse(version_1.file_problems(sources.find(reader, self.paths)))
        with tempfile.TemporaryDirectory() as temporary:
            paths = list(self.paths)
            for number, path in enumerate(self.paths):
                if (text := sources.without_name(path)) != sources.read(path):
                    paths[number] = Path(temporary, f"{number}-{path.name}")
                    paths[number].write_text(text)
            document, unset = reader.document(paths)
        defined = document.get("services") or {}
        selection.check_names(defined, services)
        active = _active_services(defined, profiles, services)
        version_1.refuse(version_1.command_problems(active))
        return document | {"services": active}, list(defined), unset


def _active_services(defined: Json, profiles: Sequence[str], named: Sequence[str]) -> Json:
    """Return the services of some profiles, and the named ones with their dependencies from the same profiles."""

    def within(chosen: Sequence[str]) -> set[str]:
        return {
            name
            for name, service in defined.items()
            if not service.get("profiles") or set(chosen) & {"*", *service["profiles"]}
        }

    available = within([*profiles, *(profile for name in named for profile in defined[name].get("profiles") or ())])
    needed = list(named)
    for service in (defined[name] for name in needed):
        links = (link.partition(":")[0] for link in service.get("links") or ())
        needed += available.intersection([*links, *(service.get("depends_on") or ())]).difference(needed)
    active = within(profiles).union(needed)
    return {name: service for name, service in defined.items() if name in active}


def _absolute(paths: Sequence[str]) -> tuple[Path, ...]:
    return tuple(Path(path).absolute() for path in paths if path)


def _default_paths() -> tuple[Path, ...]:
    for path in _absolute(_NAMES):
        if path.exists():
            overrides = (path.with_suffix(f".override{suffix}") for suffix in (".yaml", ".yml"))
            return (path, *[override for override in overrides if override.exists()][:1])
    raise ApiError("The current directory has no compose.yaml or docker-compose.yml. Name the file with --file")


def _setting(directory: Path, env_files: tuple[Path, ...], name: str) -> str:
    """Return one of Compose's own variables, which `config` does not print, from the environment or from `.env`."""
    if name in os.environ:
        return os.environ[name]
    paths = filter(Path.is_file, env_files or (directory / ".env",))
    values = [entry.value for path in paths for entry in sources.assignments(sources.read(path)) if entry.name == name]
    return _expand(directory, env_files, values[-1] or "") if values else ""


def _expand(directory: Path, env_files: tuple[Path, ...], text: str) -> str:
    """Fill in the variables of a setting that is needed before the stack has a name."""
    if "$" not in text:
        return text
    program = Program.find()
    if program.is_version_1 and version_1.has_nested_default(text):
        version_1.refuse([f"{text}: {version_1.NESTED_DEFAULT}"])
    return Reader(program, "unnamed", directory, env_files).expand(text)
