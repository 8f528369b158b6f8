"""Parse template expressions such as `a.b|filter:"x" == 1 and not c` into functions that evaluate them."""

import math
import operator
import re
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any

from lxdnode.drivers.images.templating.filters import FILTERS
from lxdnode.drivers.images.templating.goformat import TIME_METHODS
from lxdnode.drivers.images.templating.values import (
    Evaluate,
    Rendering,
    TemplateError,
    equal,
    is_number,
    limited,
    numbers,
    to_bytes,
    to_float,
    to_string,
)

_TOKEN = re.compile(
    r"""\s*(?:(?P<text>"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*')|(?P<number>\d+\b)|(?P<name>\w+)"""
    r"""|(?P<symbol>==|!=|<>|<=|>=|&&|\|\||[-+*/%^<>|:,.()!=])|(?P<end>\Z))""",
    re.ASCII,
)
_BOOLEANS = {"true": True, "false": False}
_COMPARISONS: Mapping[str, Callable[[Any, Any], bool]] = {
    "==": equal,
    "!=": lambda a, b: not equal(a, b),
    "<>": lambda a, b: not equal(a, b),
    "<": lambda a, b: operator.lt(*numbers(a, b)),
    ">": lambda a, b: operator.gt(*numbers(a, b)),
    "<=": lambda a, b: operator.le(*numbers(a, b)),
    ">=": lambda a, b: operator.ge(*numbers(a, b)),
}
_ARITHMETIC: Mapping[str, Callable[[Any, Any], Any]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": operator.truediv,
}


class Tokens:
    """The tokens of one template tag, consumed from left to right.

    Attributes:
        line: Template line that the tag is on.

    Raises:
        TemplateError: The text cannot be tokenized.
    """

    def __init__(self, text: str, line: int) -> None:
        self.line = line
        self._tokens: list[tuple[str, str]] = []
        position = 0
        while position < len(text):
            match = _TOKEN.match(text, position)
            if match is None:
                raise TemplateError(f"invalid syntax at {text[position:].strip()[:20]!r}")
            position = match.end()
            if match.lastgroup and match.lastgroup != "end":
                self._tokens.append((match.lastgroup, match[match.lastgroup]))
        self._position = 0

    @property
    def next(self) -> tuple[str, str]:
        """The next token as (kind, text), or ("end", "") after the last one."""
        return self._tokens[self._position] if self._position < len(self._tokens) else ("end", "")

    @property
    def is_assignment(self) -> bool:
        """Whether the next tokens are `NAME =`."""
        following = self._tokens[self._position : self._position + 2]
        return [kind for kind, _ in following] == ["name", "symbol"] and following[1][1] == "="

    def take(self, *accepted: str) -> str:
        """Consume and return the next token if it is in `accepted` and not a string literal. Otherwise return ""."""
        kind, token = self.next
        if kind == "text" or token not in accepted:
            return ""
        self._position += 1
        return token

    def expect(self, expected: str) -> None:
        """Consume the token `expected`, or raise `TemplateError`."""
        if not self.take(expected):
            raise TemplateError(f"expected {expected!r}, found {self._found}")

    def expect_kind(self, kind: str) -> str:
        """Consume and return a token of the given kind, or raise `TemplateError`."""
        token_kind, token = self.next
        if token_kind != kind:
            raise TemplateError(f"expected a {'string' if kind == 'text' else kind}, found {self._found}")
        self._position += 1
        return token

    def expect_end(self) -> None:
        """Raise `TemplateError` if the tag has tokens left."""
        if self.next[0] != "end":
            raise TemplateError(f"expected the end of the tag, found {self._found}")

    @property
    def _found(self) -> str:
        return repr(self.next[1][:40]) if self.next[1] else "the end of the tag"


def expression(tokens: Tokens) -> Evaluate:
    """Parse the longest possible expression.

    As in pongo2, `and` and `or` have equal precedence and group to the right.
    """
    left = _comparison(tokens)
    op = tokens.take("and", "or", "&&", "||")
    if not op:
        return left
    right = expression(tokens)
    if op in ("and", "&&"):
        return lambda r: bool(left(r)) and bool(right(r))
    return lambda r: bool(left(r)) or bool(right(r))


def _comparison(tokens: Tokens) -> Evaluate:
    left = _sum(tokens)
    if tokens.take("in"):
        container = _sum(tokens)
        return lambda r: _contains(container(r), left(r))
    op = tokens.take(*_COMPARISONS)
    if not op:
        return left
    compare, right = _COMPARISONS[op], _comparison(tokens)
    return lambda r: compare(left(r), right(r))


def _contains(container: Any, value: Any) -> bool:
    if isinstance(container, str):
        return to_string(value) in container
    return isinstance(container, list | Mapping) and isinstance(value, str) and value in container


def _sum(tokens: Tokens) -> Evaluate:
    sign, negation = tokens.take("-", "+"), tokens.take("not", "!")
    value = _product(tokens)
    if negation:
        value = _unary(_not, value)
    if sign == "-":
        value = _unary(_minus, value)
    while op := tokens.take("+", "-"):
        value = _operation(op, value, _product(tokens))
    return value


def _unary(work: Callable[[Any], Any], value: Evaluate) -> Evaluate:
    return lambda r: work(value(r))


def _not(value: Any) -> Any:
    """Negate a value. In pongo2 a negated number is still a number, which matters when it is printed."""
    return type(value)(not value) if is_number(value) else not value


def _minus(value: Any) -> Any:
    if not is_number(value):
        raise TemplateError("only a number can have a minus sign")
    return -value


def _product(tokens: Tokens) -> Evaluate:
    value = _power(tokens)
    while op := tokens.take("*", "/", "%"):
        value = _operation(op, value, _power(tokens))
    return value


def _power(tokens: Tokens) -> Evaluate:
    base = _factor(tokens)
    if not tokens.take("^"):
        return base
    exponent = _power(tokens)
    return lambda r: math.pow(to_float(base(r)), to_float(exponent(r)))


def _operation(op: str, left: Evaluate, right: Evaluate) -> Evaluate:
    return lambda r: _calculate(op, left(r), right(r))


def _calculate(op: str, a: Any, b: Any) -> Any:
    """Apply an arithmetic operator as Go does, so 9 / 2 is 4. Strings are converted to numbers, even by `+`."""
    x, y = numbers(a, b)
    if op == "%":
        x, y = int(x), int(y)
    if op in "/%" and not y:
        raise TemplateError("division by zero")
    if op in "/%" and isinstance(x, int) and isinstance(y, int):
        quotient = abs(x) // abs(y) * (1 if (x < 0) == (y < 0) else -1)
        return quotient if op == "/" else x - y * quotient
    return limited(_ARITHMETIC[op](x, y))


def _factor(tokens: Tokens) -> Evaluate:
    if tokens.take("("):
        value = expression(tokens)
        tokens.expect(")")
    else:
        value = operand(tokens)
    return filtered(tokens, value)


def filtered(tokens: Tokens, value: Evaluate) -> Evaluate:
    """Parse the filters that follow a value, such as `|upper` or `|default:"x"`."""
    while tokens.take("|"):
        value = apply_filter(tokens, value)
    return value


def apply_filter(tokens: Tokens, value: Evaluate) -> Evaluate:
    """Parse one filter and return a function that applies it to `value`."""
    name = tokens.expect_kind("name")
    work = FILTERS.get(name)
    if work is None:
        raise TemplateError(f"unknown filter {name[:40]!r}. The manual lists the supported filters")
    argument = operand(tokens) if tokens.take(":") else _nothing

    def run(r: Rendering) -> Any:
        result = limited(work(value(r), argument(r)))
        r.step(result)
        return result

    return run


def _nothing(_rendering: Rendering) -> None:
    return None


def operand(tokens: Tokens) -> Evaluate:
    """Parse a literal, or a variable with its keys and calls, such as `a.b.0` or `f(x, y)`."""
    kind, token = tokens.next
    if kind == "text":
        constant: Any = string(tokens)
    elif kind == "number":
        tokens.expect_kind("number")
        constant = float(f"{token}.{tokens.expect_kind('number')}") if tokens.take(".") else limited(int(token))
    elif token in _BOOLEANS:
        tokens.expect_kind("name")
        constant = _BOOLEANS[token]
    else:
        return _variable(tokens)
    return _counted(lambda r: constant)


def string(tokens: Tokens) -> str:
    """Read a string literal and return its value."""
    return re.sub(r"\\(.)", _unescape, tokens.expect_kind("text")[1:-1])


def _unescape(match: re.Match[str]) -> str:
    if match[1] not in '"\\':
        raise TemplateError(f'unknown escape sequence {match[0]}: only \\" and \\\\ exist')
    return match[1]


def _counted(value: Evaluate) -> Evaluate:
    """Wrap a template expression so that each evaluation counts towards the rendering's work limit.

    The cost depends on the size of the result.
    """

    def use(r: Rendering) -> Any:
        result = value(r)
        r.step(result)
        return result

    return use


def _variable(tokens: Tokens) -> Evaluate:
    """Parse a name followed by keys, indexes and calls. A function without parentheses is called too."""
    name = tokens.expect_kind("name")
    parts: list[str | list[Evaluate]] = []
    while op := tokens.take(".", "("):
        parts.append(_arguments(tokens) if op == "(" else _key(tokens))

    def resolve(r: Rendering) -> Any:
        result = r.scope.get(name)
        for part in parts:
            if isinstance(part, str):
                result = _part(_call(r, name, result, []) if isinstance(result, partial) else result, part)
            else:
                result = _call(r, name, result, part)
        return _call(r, name, result, []) if callable(result) else result

    return _counted(resolve)


def _key(tokens: Tokens) -> str:
    return tokens.expect_kind("number" if tokens.next[0] == "number" else "name")


def _part(value: Any, key: str) -> Any:
    """Look up a map entry, a list element, a byte of a string or a method of a time, but never a Python attribute."""
    if isinstance(value, datetime):
        if key not in TIME_METHODS:
            raise TemplateError(f"a time has no method {key!r}. Use one of {', '.join(TIME_METHODS)}")
        return partial(TIME_METHODS[key], value)
    if isinstance(value, Mapping):
        return value.get(key)
    if not isinstance(value, list | str) or not key.isdecimal():
        return None
    sequence = to_bytes(value) if isinstance(value, str) else value
    return sequence[int(key)] if int(key) < len(sequence) else None


def _arguments(tokens: Tokens) -> list[Evaluate]:
    expressions: list[Evaluate] = []
    while not tokens.take(")"):
        expressions.append(expression(tokens))
        if not tokens.take(","):
            tokens.expect(")")
            break
    return expressions


def _call(r: Rendering, name: str, function: Any, arguments: list[Evaluate]) -> Any:
    if not callable(function):
        raise TemplateError(f"cannot call {name!r} or a method of it: only config_get and macros are functions")
    r.step()
    values = [argument(r) for argument in arguments]
    try:
        return limited(function(*values))
    except TypeError:
        raise TemplateError(f"{name!r} is called with wrong arguments") from None
