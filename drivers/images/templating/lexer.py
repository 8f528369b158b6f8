"""Split a template into text, `{{ values }}` and `{% tags %}`, and apply whitespace control."""

import re
from collections.abc import Iterator
from typing import Literal, NamedTuple

from lxdnode.drivers.images.templating.values import TemplateError

_STRING = re.compile(r"\"(?:\\.|[^\"\\\n])*\"|'(?:\\.|[^'\\\n])*'")
_OPENING = re.compile(r"\{% verbatim %\}|\{[{%#]")
_FORMS = {
    "{#": re.compile(r"\{#([^\n]*?)#\}"),
    "{{": re.compile(rf"\{{\{{((?:{_STRING.pattern}|(?!\}}\}})[^\n\"'])*)\}}\}}"),
    "{%": re.compile(rf"\{{%((?:{_STRING.pattern}|(?!%\}})[^\n\"'])*)%\}}"),
    "{% verbatim %}": re.compile(r"\{% verbatim %\}(.*?)\{% endverbatim %\}", re.DOTALL),
}
"""Each pattern can match in only one way, and therefore runs in linear time."""
_MAX_CODE = 1 << 16
"""Maximum total characters in all tags, excluding string literals. A parsed token takes hundreds of bytes."""
_WHITESPACE = " \t\r\n"


class Piece(NamedTuple):
    """A part of a template, without its delimiters, and the line on which it begins."""

    kind: Literal["text", "value", "tag"]
    content: str
    line: int


def split(text: str) -> list[Piece]:
    """Return the pieces of a template in order, without comments and trimmed whitespace.

    Raises:
        TemplateError: A tag is not closed, or the tags are too long.
    """
    pieces: list[Piece] = []
    trim_next = False
    for kind, content, line in _scan(text):
        if kind == "text":
            if content:
                pieces.append(Piece(kind, content.lstrip(_WHITESPACE) if trim_next else content, line))
                trim_next = False
            continue
        if content.startswith("-") and pieces and pieces[-1].kind == "text":
            pieces[-1] = pieces[-1]._replace(content=pieces[-1].content.rstrip(_WHITESPACE))
        content = content.removeprefix("-")
        trim_next = content.endswith("-")
        pieces.append(Piece(kind, content.removesuffix("-"), line))
    return pieces


def _scan(text: str) -> Iterator[Piece]:
    position, line, code = 0, 1, 0
    while opening := _OPENING.search(text, position):
        yield Piece("text", text[position : opening.start()], line)
        line += text.count("\n", position, opening.start())
        match = _FORMS[opening[0]].match(text, opening.start())
        is_verbatim = opening[0] == "{% verbatim %}"
        if match is None:
            raise TemplateError(f"{opening[0]!r} is not closed{'' if is_verbatim else ' on this line'}", line)
        if is_verbatim:
            yield Piece("text", match[1], line)
            line += match[1].count("\n")
        elif opening[0] != "{#":
            code += len(_STRING.sub("''", match[0]))
            if code > _MAX_CODE:
                raise TemplateError(f"the tags have more than {_MAX_CODE} characters", line)
            yield Piece("value" if opening[0] == "{{" else "tag", match[1], line)
        position = match.end()
    yield Piece("text", text[position:], line)
