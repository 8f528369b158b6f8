"""Look at Compose files and files of variables as they are written, and find the files that they refer to.

The output of `docker-compose config` has the content of those files, but no longer says where it came from. So this
module predicts what Compose reads, and refuses the spellings for which a prediction could be wrong.
"""

import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import yaml

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose.program import Reader

_ASSIGNMENT = re.compile(
    r"""[ \t]*(?:export[ \t]+)?(?P<name>[\w.\[\]-]+)[ \t]*
    (?:=[ \t]*(?P<value>'(?:\\'|[^'])*+'|"(?:\\.|[^"\\])*"|(?![ \t'"])[^\n]*?))?
    (?:(?:(?<=['"])[ \t]*|[ \t]*[ ])\#[^\n]*|[ \t]*)(?:\n|\Z)
    |[ \t]*(?:\#[^\n]*)?(?:\n|\Z)
    |(?P<invalid>[^\n]+)""",
    re.VERBOSE | re.DOTALL,
)
_STANDARD = "tag:yaml.org,2002:"
_TAGS = {None, "!override", "!reset", *(_STANDARD + name for name in "bool float int map null seq str".split())}
"""The tags that may be written. Others, such as `!!binary` and `!!merge`, could disguise a path."""


@dataclass(frozen=True)
class Source:
    """A file that Compose reads, with its kind.

    A file of the kind `variables`, such as `.env`, has variables for the Compose files themselves. An `env_file` has
    the environment of a service.
    """

    path: Path
    kind: Literal["compose", "variables", "env_file"]


@dataclass(frozen=True)
class Assignment:
    """An entry of a file such as `.env`. `name` is empty if the line is not of the form NAME or NAME=VALUE."""

    line: int
    name: str
    quote: str
    value: str | None


def read(path: Path) -> str:
    """Return the text of a file, or raise ApiError."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        raise ApiError(f"Cannot read {path}: {error}") from None


def assignments(text: str) -> Iterator[Assignment]:
    """Yield the entries of a file such as `.env`. Their variables and escape sequences are left as they are."""
    for match in _ASSIGNMENT.finditer(text):
        if match["name"] or match["invalid"]:
            value = match["value"]
            quote = value[0] if value and value[0] in "'\"" else ""
            line = text.count("\n", 0, match.start()) + 1
            yield Assignment(line, match["name"] or "", quote, value[1:-1] if quote else value)


class _Composer(yaml.SafeLoader):
    def compose_node(self, parent: Any, index: Any) -> Any:
        """Let an anchor be defined again, as YAML and Compose 2 do, and refuse unusual tags."""
        event = self.peek_event()  # type: ignore[no-untyped-call]  # PyYAML's stubs leave it untyped.
        if not isinstance(event, yaml.AliasEvent):
            self.anchors.pop(event.anchor, None)
            if event.tag not in _TAGS:
                problem = f"the tag {event.tag} is not supported. Remove it"
                raise yaml.MarkedYAMLError(problem=problem, problem_mark=event.start_mark)
        return super().compose_node(parent, index)


def parse(path: Path) -> list[yaml.Node]:
    """Parse a file into YAML nodes, one for each document. Unlike values, nodes keep their line and original text."""
    try:
        return list(yaml.compose_all(read(path), _Composer))
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        place = f"{path}, line {mark.line + 1}" if mark else path
        raise ApiError(f"Cannot read {place}: {getattr(error, 'problem', 'it is not YAML')}") from None


def entries(node: yaml.Node | None) -> list[yaml.Node]:
    """Return the entries of a setting that is a list, a single value or missing."""
    if isinstance(node, yaml.SequenceNode):
        return list(node.value)
    return [node] if node else []


def fields(node: yaml.Node | None, _within: Sequence[yaml.Node] = ()) -> dict[str, yaml.Node]:
    """Return the entries of a YAML mapping, including those merged in with `<<`, or nothing for any other node."""
    if not isinstance(node, yaml.MappingNode) or node in _within:
        return {}
    own = {str(key.value): value for key, value in node.value if key.tag != f"{_STANDARD}merge"}
    merges = [value for key, value in node.value if key.tag == f"{_STANDARD}merge"]
    for base in (base for value in reversed(merges) for base in entries(value)):  # In version 1, the last `<<` wins.
        own = fields(base, (*_within, node)) | own
    return own


def without_name(path: Path) -> str:
    """Return the text of a Compose file with the key `name` turned into an extension, since Compose 1 refuses `name`.

    The line is not simply removed, because the following lines could then mean something else than they do for `find`.
    """
    text = read(path)
    mappings = (document for document in parse(path) if isinstance(document, yaml.MappingNode))
    starts = [key.start_mark.index for mapping in mappings for key, _value in mapping.value if key.value == "name"]
    for start in sorted(starts, reverse=True):
        if text.startswith("name", start):
            text = f"{text[:start]}x-{text[start:]}"
    return text


def external_volumes(path: Path) -> Iterator[str]:
    """Yield the keys of the volumes that have the setting `external` in a Compose file."""
    for document in map(fields, parse(path)):
        yield from (key for key, volume in fields(document.get("volumes")).items() if "external" in fields(volume))


def find(reader: Reader, paths: Sequence[Path]) -> Iterator[Source]:
    """Yield the existing files that Compose reads for the Compose files `paths`, in any profile.

    Each file is yielded before this function opens it.
    """
    variables = reader.env_files or (reader.directory / ".env",)
    search = _Search(replace(reader, env_files=()), set())
    return search.project(paths, reader.directory, variables)


@dataclass(frozen=True)
class _Search:
    """Follows `include`, `extends` and `env_file`. `seen` has the opened Compose files, each with its context."""

    reader: Reader
    seen: set[tuple[str, str, tuple[Path, ...]]]

    def project(self, paths: Sequence[Path], directory: Path, variables: Sequence[Path]) -> Iterator[Source]:
        present = tuple(filter(Path.exists, variables))
        yield from (Source(path, "variables") for path in present)
        # The variables of an including project take precedence.
        added = (path for path in present if path not in self.reader.env_files)
        search = replace(self, reader=replace(self.reader, env_files=(*added, *self.reader.env_files)))
        for path in paths:
            yield from search._file(path, directory)

    def _file(self, path: Path, directory: Path) -> Iterator[Source]:
        key = (os.path.realpath(path), os.path.realpath(directory), self.reader.env_files)
        if key in self.seen or not path.exists():
            return
        self.seen.add(key)
        yield Source(path, "compose")
        for document in map(fields, parse(path)):
            for entry in entries(document.get("include")):
                yield from self._include(entry, directory)
            for service in map(fields, fields(document.get("services")).values()):
                for entry in (*entries(service.get("env_file")), *entries(service.get("label_file"))):
                    found = self._paths(fields(entry).get("path", entry), directory)
                    yield from (Source(env_file, "env_file") for env_file in found if env_file.exists())
                for base in self._paths(fields(service.get("extends")).get("file"), directory):
                    yield from self._file(base, base.parent)

    def _include(self, entry: yaml.Node, directory: Path) -> Iterator[Source]:
        options = fields(entry)
        paths = self._paths(options.get("path", entry), directory)
        if paths:
            inner = [*self._paths(options.get("project_directory"), directory), paths[0].parent][0]
            variables = self._paths(options.get("env_file"), directory) or [inner / ".env"]
            yield from self.project(paths, inner, variables)

    def _paths(self, node: yaml.Node | None, directory: Path) -> list[Path]:
        texts = (self.reader.expand(entry.value) for entry in entries(node) if isinstance(entry, yaml.ScalarNode))
        return [self._path(text, directory) for text in texts]

    def _path(self, text: str, directory: Path) -> Path:
        if self.reader.program.is_version_1:
            named = os.path.expanduser(text)  # noqa: PTH111 - a Path would raise for an unknown user
        else:
            named = re.sub("^~/?", lambda _: f"{Path.home()}/", text)
        # Compose removes ".." before it follows any symlink, except from some absolute paths.
        path = os.path.normpath(directory / named)
        if named.startswith("/") and os.path.realpath(named) != os.path.realpath(path):
            raise ApiError(f'Cannot read {text}, because it has ".." after a symlink. Write the path without ".."')
        return Path(path)
