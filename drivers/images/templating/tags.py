"""Parse and render template tags such as `{% if %}` and `{% for %}`."""

import math
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from itertools import cycle
from typing import Any

from lxdnode.drivers.images.templating import lexer
from lxdnode.drivers.images.templating.expressions import Tokens, apply_filter, expression, filtered, string
from lxdnode.drivers.images.templating.goformat import format_time
from lxdnode.drivers.images.templating.values import (
    MAX_STEPS,
    Evaluate,
    Node,
    Rendering,
    TemplateError,
    at_line,
    equal,
    items,
    to_string,
)

_FORBIDDEN_TAGS = ("include", "extends", "import", "ssi")
_FAKE_NOW = datetime(2014, 2, 5, 18, 31, 45, tzinfo=UTC)
"""The time of `{% now "..." fake %}`."""
_LITERALS = {
    "openblock": "{%",
    "closeblock": "%}",
    "openvariable": "{{",
    "closevariable": "}}",
    "openbrace": "{",
    "closebrace": "}",
    "opencomment": "{#",
    "closecomment": "#}",
}


class _Parser:
    """Parser for one template. Holds the unparsed text and tags, and the named `{% cycle %}` tags so far."""

    def __init__(self, text: str) -> None:
        self._pieces = lexer.split(text)[::-1]
        self.cycles: dict[str, Node] = {}

    def body(self, *ends: str) -> tuple[Node, str, Tokens]:
        """Parse up to one of the tags in `ends`, or to the end of the template if none is given.

        Returns:
            The parsed body, the name of the closing tag and that tag's remaining tokens.
        """
        nodes: list[tuple[int, Node]] = []
        while self._pieces:
            kind, content, line = self._pieces.pop()
            if kind == "text":
                nodes.append((line, _text(content)))
                continue
            with at_line(line):
                tokens = Tokens(content, line)
                name = tokens.expect_kind("name") if kind == "tag" else ""
                if name in ends:
                    return _sequence(nodes), name, tokens
                nodes.append((line, self._tag(name, tokens) if name else _value(tokens)))
                tokens.expect_end()
        if ends:
            raise TemplateError(f"{ends[-1]!r} is missing")
        return _sequence(nodes), "", Tokens("", 0)

    def _tag(self, name: str, tokens: Tokens) -> Node:
        if name in _FORBIDDEN_TAGS:
            raise TemplateError(f"tag {name!r} is not allowed: templates cannot read files")
        if name not in _TAGS:
            raise TemplateError(f"unknown or misplaced tag {name[:40]!r}. The manual lists the supported tags")
        return _TAGS[name](self, tokens)

    def skip(self, end: str) -> None:
        """Discard template text and tags up to and including the closing tag named `end`."""
        while self._pieces:
            kind, content, _ = self._pieces.pop()
            if kind == "tag" and content.strip() == end:
                return
        raise TemplateError(f"{end!r} is missing")


def render(text: str, variables: Mapping[str, Any], deadline: float = math.inf, max_steps: int = MAX_STEPS) -> str:
    """Render a template. Undefined variables render as empty strings.

    Args:
        variables: Maps, lists, strings, numbers and functions that the template can use.
        deadline: Deadline in terms of `time.thread_time`.

    Raises:
        TemplateError: The template is invalid or exceeds a limit.
    """
    rendering = Rendering(variables, deadline, max_steps)
    parse(text)(rendering)
    return rendering.text


def parse(text: str) -> Node:
    """Compile a template into a function that renders it, or raise `TemplateError`."""
    return _Parser(text).body()[0]


def _sequence(nodes: list[tuple[int, Node]]) -> Node:
    def run(r: Rendering) -> None:
        for line, node in nodes:
            with at_line(line):
                r.step()
                node(r)

    return run


def _text(content: str) -> Node:
    return lambda r: r.write(content)


def _nothing(r: Rendering) -> None:
    return None


def _value(tokens: Tokens) -> Node:
    value = expression(tokens)
    return lambda r: r.write(to_string(value(r)))


def _expressions(tokens: Tokens) -> list[Evaluate]:
    """Parse expressions up to the end of the tag or the word `as`."""
    expressions = []
    while tokens.next not in (("end", ""), ("name", "as")):
        expressions.append(expression(tokens))
    return expressions


def _branches(source: _Parser, end: str) -> tuple[Node, Node]:
    """Parse a body and its optional `else` branch."""
    then, tag_name, _ = source.body("else", end)
    return then, source.body(end)[0] if tag_name == "else" else _nothing


def _if(source: _Parser, tokens: Tokens) -> Node:
    branches: list[tuple[int, Evaluate, Node]] = []
    tag_name = "if"
    while tag_name != "endif":
        line, is_else = tokens.line, tag_name == "else"
        with at_line(line):
            condition = (lambda r: True) if is_else else expression(tokens)
            tokens.expect_end()
        body, tag_name, tokens = source.body("endif") if is_else else source.body("elif", "else", "endif")
        branches.append((line, condition, body))
    with at_line(tokens.line):
        tokens.expect_end()

    def run(r: Rendering) -> None:
        for line, condition, body in branches:
            with at_line(line):
                if condition(r):
                    body(r)
                    return

    return run


def _if_equal(wanted: bool) -> Callable[[_Parser, Tokens], Node]:
    def parse(source: _Parser, tokens: Tokens) -> Node:
        left, right = expression(tokens), expression(tokens)
        then, otherwise = _branches(source, "endifequal" if wanted else "endifnotequal")
        return lambda r: then(r) if equal(left(r), right(r)) is wanted else otherwise(r)

    return parse


def _for(source: _Parser, tokens: Tokens) -> Node:
    key = tokens.expect_kind("name")
    value = tokens.expect_kind("name") if tokens.take(",") else ""
    tokens.expect("in")
    sequence = expression(tokens)
    is_reversed, is_sorted = bool(tokens.take("reversed")), bool(tokens.take("sorted"))
    body, tag_name, _ = source.body("empty", "endfor")
    empty = source.body("endfor")[0] if tag_name == "empty" else _nothing

    def run(r: Rendering) -> None:
        iterable = sequence(r)
        elements = items(iterable)
        if is_sorted:
            elements = sorted(elements, key=to_string)
            r.step(elements)
        parent = r.scope.get("forloop")
        # All iterations share one scope, so a variable that is set in one is visible in the next.
        with r.inner({}):
            for number, element in enumerate(reversed(elements) if is_reversed else elements):
                r.step()
                r.scope.update({"forloop": _loop(number, len(elements), parent), key: element})
                if value and isinstance(iterable, Mapping):
                    r.scope[value] = iterable[element]
                body(r)
            if not elements:
                empty(r)

    return run


def _loop(number: int, count: int, parent: Any) -> dict[str, Any]:
    return {
        "Counter": number + 1,
        "Counter0": number,
        "Revcounter": count - number,
        "Revcounter0": count - number - 1,
        "First": number == 0,
        "Last": number == count - 1,
        "Parentloop": parent,
    }


def _set(source: _Parser, tokens: Tokens) -> Node:
    name = tokens.expect_kind("name")
    tokens.expect("=")
    value = expression(tokens)

    def run(r: Rendering) -> None:
        r.scope[name] = value(r)

    return run


def _with(source: _Parser, tokens: Tokens) -> Node:
    """Parse `with a=1 b=2`, or the older form `with 1 as a`."""
    pairs: dict[str, Evaluate] = {}
    while tokens.next[0] != "end":
        if tokens.is_assignment:
            name = tokens.expect_kind("name")
            tokens.expect("=")
            pairs[name] = expression(tokens)
        else:
            value = expression(tokens)
            tokens.expect("as")
            pairs[tokens.expect_kind("name")] = value
    body = source.body("endwith")[0]

    def run(r: Rendering) -> None:
        with r.inner({name: value(r) for name, value in pairs.items()}):
            body(r)

    return run


def _comment(source: _Parser, tokens: Tokens) -> Node:
    source.skip("endcomment")
    return _nothing


def _autoescape(source: _Parser, tokens: Tokens) -> Node:
    """Parse `autoescape off`, which has no effect because values are never escaped."""
    if not tokens.take("off"):
        raise TemplateError("tag 'autoescape' takes only 'off': HTML escaping is not supported")
    return source.body("endautoescape")[0]


def _filter(source: _Parser, tokens: Tokens) -> Node:
    value = filtered(tokens, apply_filter(tokens, lambda r: r.scope[""]))
    body = source.body("endfilter")[0]

    def run(r: Rendering) -> None:
        with r.inner({"": r.capture(body)}):
            r.write(to_string(value(r)))

    return run


def _first_of(source: _Parser, tokens: Tokens) -> Node:
    values = _expressions(tokens)
    return lambda r: r.write(to_string(next((result for value in values if (result := value(r))), None)))


def _cycle(source: _Parser, tokens: Tokens) -> Node:
    """Parse `cycle A B [as NAME [silent]]`, or `cycle NAME`, which advances a named cycle."""
    first = tokens.next[1]
    values = _expressions(tokens)
    if len(values) == 1 and first in source.cycles:
        return source.cycles[first]
    if not values:
        raise TemplateError("tag cycle needs at least one value")
    name = tokens.expect_kind("name") if tokens.take("as") else ""
    is_silent = bool(tokens.take("silent"))
    turns = cycle(values)

    def run(r: Rendering) -> None:
        result = next(turns)(r)
        if name:
            next((scope for scope in r.scope.maps if name in scope), r.scope.maps[0])[name] = result
        if not is_silent:
            r.write(to_string(result))

    if name:
        source.cycles[name] = run
    return run


def _if_changed(source: _Parser, tokens: Tokens) -> Node:
    watched = _expressions(tokens)
    then, otherwise = _branches(source, "endifchanged")
    last_text = ""
    last_values: list[Any] = []

    def compare_output(r: Rendering) -> None:
        nonlocal last_text
        text = r.capture(then)
        if text != last_text:
            last_text = text
            r.write(text)

    def compare_values(r: Rendering) -> None:
        values = [value(r) for value in watched]
        is_same = bool(last_values) and all(map(equal, values, last_values))
        last_values[:] = values
        (otherwise if is_same else then)(r)

    return compare_values if watched else compare_output


def _macro(source: _Parser, tokens: Tokens) -> Node:
    name = tokens.expect_kind("name")
    defaults: dict[str, Evaluate] = {}
    tokens.expect("(")
    while not tokens.take(")"):
        parameter = tokens.expect_kind("name")
        defaults[parameter] = expression(tokens) if tokens.take("=") else _nothing
        if not tokens.take(","):
            tokens.expect(")")
            break
    tokens.take("export")
    body = source.body("endmacro")[0]

    def run(r: Rendering) -> None:
        defined_in = r.scope

        def call(*arguments: Any) -> str:
            if len(arguments) > len(defaults):
                raise TemplateError(f"macro {name!r} takes at most {len(defaults)} arguments")
            r.step(list(defaults))
            with r.inner({}, defined_in):
                r.scope.update({parameter: default(r) for parameter, default in defaults.items()})
                r.scope.update(zip(defaults, arguments, strict=False))
                return r.capture(body)

        r.scope[name] = call

    return run


def _now(source: _Parser, tokens: Tokens) -> Node:
    layout, is_fake = string(tokens), bool(tokens.take("fake"))
    return lambda r: r.write(format_time(layout, _FAKE_NOW if is_fake else datetime.now().astimezone()))


def _template_tag(source: _Parser, tokens: Tokens) -> Node:
    name = tokens.expect_kind("name")
    if name not in _LITERALS:
        raise TemplateError(f"templatetag {name!r} is not known")
    return _text(_LITERALS[name])


_TAGS: Mapping[str, Callable[[_Parser, Tokens], Node]] = {
    "autoescape": _autoescape,
    "comment": _comment,
    "cycle": _cycle,
    "filter": _filter,
    "firstof": _first_of,
    "for": _for,
    "if": _if,
    "ifchanged": _if_changed,
    "ifequal": _if_equal(True),
    "ifnotequal": _if_equal(False),
    "macro": _macro,
    "now": _now,
    "set": _set,
    "templatetag": _template_tag,
    "with": _with,
}
