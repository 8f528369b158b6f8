"""Find what docker-compose 1.29 would read differently from Compose 2, without reporting an error itself.

Version 1 has other libraries for variables, for YAML and for splitting a command. Only the differences are described
here. Computing the values of version 2 instead would take a second implementation of Compose. A problem names a line
but never a value, which may be a password.
"""

import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping

import yaml

from lxdnode.node.cli.client import ApiError
from lxdnode.node.cli.compose import sources
from lxdnode.node.cli.compose.model import Json
from lxdnode.node.cli.compose.program import HOW_TO_GET_VERSION_2
from lxdnode.node.cli.compose.sources import Assignment, Source

NESTED_DEFAULT = "the default of a variable contains a variable or a brace"
_DEFAULT = re.compile(r"\$\$|\$\{\w+:?[-?]([^}]*)\}")
_VARIABLE = re.compile(r"\$\{(?P<name>\w+)(?P<default>:-[^${}]*)?\}|\$[${A-Za-z_]")
_AMBIGUOUS = re.compile(
    r"""[-+]?(?:
        [1-9][0-9_]*(?::[0-5]?[0-9])+(?:\.[0-9_]*)?  # Base 60 in YAML 1.1.
        |[0-9]+\.0*|[0-9]*\.?[0-9]+e[-+]?[0-9]+  # Go prints these without a fraction or with another exponent.
        |0[0-9]*[89][0-9]*|0o[0-7]+
    )|true|false|yes|no|on|off""",
    re.VERBOSE | re.IGNORECASE,
)
_SAME_WORDS = re.compile(r"""(?:'[^']*'|"(?:[^"\\]|\\["\\])*"|\\.|[^'"\\;&|<>()`])*""", re.DOTALL)
"""A command that both versions split into the same arguments."""


def refuse(problems: Iterable[str]) -> None:
    """Raise an ApiError that lists what docker-compose 1 would misread, unless `problems` is empty."""
    if lines := [f"  {problem}" for problem in dict.fromkeys(problems)]:
        title = "docker-compose 1 would read these files differently from Docker:"
        raise ApiError("\n".join([title, *lines, HOW_TO_GET_VERSION_2]))


def has_nested_default(text: str) -> bool:
    """Return whether a text has a nested default such as `${A:-${B}}`. Compose 1 ends that at the first `}`."""
    return any("$" in default or "{" in default for default in _DEFAULT.findall(text))


def file_problems(files: Iterable[Source]) -> Iterator[str]:
    """Yield the places in a stack's files that Compose 1 would misread. The stack's files of variables come first."""
    outer: set[str] = set()
    for source in files:
        if source.kind == "compose":
            found = [problem for document in sources.parse(source.path) for problem in _document_problems(document)]
        else:
            entries = list(sources.assignments(sources.read(source.path)))
            found = list(_variable_problems(entries, outer, is_for_service=source.kind == "env_file"))
            outer.update(entry.name for entry in entries if source.kind == "variables")
        yield from (f"{source.path}, line {line}: {problem}" for line, problem in sorted(found))


def command_problems(services: Mapping[str, Json]) -> Iterator[str]:
    """Yield a message for each service's command that docker-compose 1 would split differently from Compose 2.

    The variables in `services` must have been filled in already.
    """
    for name, service in services.items():
        for key in ("entrypoint", "command"):
            if isinstance(service.get(key), str) and not _SAME_WORDS.fullmatch(service[key]):
                yield (
                    f"{name}.{key}: the command has a shell operator, or a backslash in double quotes. "
                    "Write the command as a list"
                )


def _scalars(top: yaml.Node | None) -> Iterator[yaml.ScalarNode]:
    """Yield the values below a node. Aliases can make a node appear many times, even within itself."""
    nodes = sources.entries(top)
    seen = set()
    for node in nodes:
        if node not in seen:
            seen.add(node)
            if isinstance(node, yaml.ScalarNode):
                yield node
            else:
                nodes += sources.fields(node).values() if isinstance(node, yaml.MappingNode) else node.value


def _document_problems(document: yaml.Node) -> Iterator[tuple[int, str]]:
    for node in _scalars(document):
        if has_nested_default(node.value):
            yield node.start_mark.line + 1, NESTED_DEFAULT
    for service in sources.fields(sources.fields(document).get("services")).values():
        for key in ("environment", "labels", "ports", "sysctls"):
            for node in _scalars(sources.fields(service).get(key)):
                if not node.style and _AMBIGUOUS.fullmatch(node.value):
                    yield node.start_mark.line + 1, "the value has another meaning in YAML 1.1. Put it in quotes"


def _variable_problems(
    entries: Iterable[Assignment], outer: Collection[str], *, is_for_service: bool
) -> Iterator[tuple[int, str]]:
    """Yield the problems in a file of variables. `outer` has the names that `.env` defines."""
    earlier: dict[str, str] = {}
    for entry in entries:
        if problem := _syntax_problem(entry, is_for_service=is_for_service):
            yield entry.line, problem
        if entry.quote != "'":
            for match in _VARIABLE.finditer(entry.value or ""):
                name = match["name"]
                if not name:
                    yield (
                        entry.line,
                        "a dollar sign is not of the form ${NAME}. "
                        "If you do not mean a variable, put the value in single quotes",
                    )
                    continue
                value = earlier.get(name, os.environ.get(name))
                if name in earlier and (name in os.environ or name in outer):
                    yield entry.line, "the line uses a variable that is set both in this file and outside of it"
                elif value is None and is_for_service:
                    yield entry.line, "the line uses a variable that is set neither in this file nor in the environment"
                elif match["default"] and value is not None and (not value or "$" in value):
                    yield entry.line, "the line gives a default to a variable that may be empty"
        earlier[entry.name] = entry.value or ""


def _syntax_problem(entry: Assignment, *, is_for_service: bool) -> str:
    if not entry.name or (entry.value is None and not is_for_service):
        return "the line is not of the form NAME=VALUE"
    value = entry.value or ""
    if entry.quote == "'" and ("${" in value or "\\\\" in value):
        return "the line has ${ or two backslashes in single quotes"
    if entry.quote == '"' and set(re.findall(r"\\(.)", value)) & set("$0'"):
        return "the line has an escape sequence that Compose 1 and Compose 2 read differently"
    if not entry.quote and "\t#" in value:
        return "a comment follows a tab. Use a space"
    return ""
