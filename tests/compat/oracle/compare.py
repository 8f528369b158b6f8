"""Compare the steps recorded from LXD and lxd-node, and separate accepted differences from unexpected ones."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.compat.oracle.normalize import load_data
from tests.compat.oracle.session import Step

WORDING, DELIVERY, UNCLASSIFIED = "Error messages", "Where an error is reported", "Status of some client errors"
"""The subjects in doc/lxd-differences.md that apply to every step."""
_ALLOWANCES = load_data("allowances")
_LIBRARY_ERROR = re.compile(
    r"^(json|yaml|sftp|multipart): |^(EOF|unexpected|invalid character|illegal base64|exit status)"
    r'|Query affected|expected to update|<dir>|(Get|Head) "'
)
"""Matches the errors that LXD passes on from a Go library or the kernel."""
_EQUIVALENT_ERRORS = (
    {"unknown_key", "key_misused"},
    {"bad_device", "missing"},
    {"bad_device", "unknown_type"},
    {"protected", "unsupported"},
)


@dataclass
class Difference:
    """A value that differs. `reason` quotes its entry in doc/lxd-differences.md, and is empty if it is not accepted."""

    path: str
    lxd: Any
    node: Any
    reason: str = ""


@dataclass(frozen=True)
class Result:
    """The comparison of one step."""

    step: str
    lxd: Step | None
    node: Step | None
    differences: list[Difference]

    @property
    def verdict(self) -> str:
        """One of "same", "accepted" and "differs"."""
        if not self.differences:
            return "same"
        return "accepted" if all(difference.reason for difference in self.differences) else "differs"


class _Failure(NamedTuple):
    delivery: str
    code: int
    error_class: str


def _failure(observed: dict[str, Any]) -> _Failure | None:
    if observed.get("type") == "error":
        return _Failure("response", observed["http"], observed["err"])
    if _lookup(observed, "final/status_code") == 400:
        return _Failure("operation", 400, observed["final"]["err"])
    return None


def _lookup(value: Any, path: str) -> Any:
    for key in path.split("/"):
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _diff(lxd: Any, node: Any, path: str = "") -> Iterator[Difference]:
    if isinstance(lxd, dict) and isinstance(node, dict):
        for key in sorted(lxd.keys() | node.keys()):
            yield from _diff(lxd.get(key, "<absent>"), node.get(key, "<absent>"), f"{path}/{key}" if path else key)
    elif type(lxd) is type(node) is list and len(lxd) == len(node) and any(type(item) in (dict, list) for item in lxd):
        for index, pair in enumerate(zip(lxd, node, strict=True)):
            yield from _diff(*pair, f"{path}[{index}]")
    elif type(lxd) is not type(node) or lxd != node:
        yield Difference(path, lxd, node)


def _explain_failure(path: str, lxd: _Failure, node: _Failure) -> str:
    """Return why a difference between two failures is accepted in any step, or "" if it is not."""
    classes = {lxd.error_class, node.error_class}
    if len(classes) > 1 and lxd.error_class != "other" and classes not in _EQUIVALENT_ERRORS:
        return ""
    if path in ("err", "final/err"):
        return WORDING
    if path == "delivery":
        return DELIVERY
    if path in ("http", "code") and lxd.code == 500 and 400 <= node.code < 500:
        return UNCLASSIFIED
    return ""


def _text_difference(lxd: str, node: str) -> Difference:
    """Describe two different error texts. The path is "text/steps" if lxd-node only omits LXD's leading steps."""
    path = "text/steps" if lxd.endswith(f": {node}") else "text"
    return Difference(path, lxd, node, WORDING if _LIBRARY_ERROR.search(lxd) else "")


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _allows(allowance: dict[str, Any], difference: Difference, observed: dict[str, Any]) -> bool:
    """Check an entry of data/allowances.json, whose format README.md describes."""
    if "expect" in allowance:
        return all(_lookup(observed, path) in _as_list(values) for path, values in allowance["expect"].items())
    if not re.search(allowance.get("path", ""), difference.path):
        return False
    return all(_is_among(getattr(difference, side), allowance[side]) for side in ("lxd", "node") if side in allowance)


def _is_among(actual: Any, allowed: Any) -> bool:
    return any(
        value == actual or (str(value).startswith("~") and re.search(value[1:], json.dumps(actual)))
        for value in _as_list(allowed)
    )


def _compare_step(key: str, lxd: Step | None, node: Step | None) -> Result:
    expected, observed = lxd.observed if lxd else {}, node.observed if node else {}
    ours, theirs = _failure(observed), _failure(expected)
    if lxd is None or node is None:
        differences = [Difference("step", "reached" if lxd else "not reached", "reached" if node else "not reached")]
    elif ours and theirs and ours.delivery != theirs.delivery:
        differences = [Difference("delivery", theirs.delivery, ours.delivery)]
        differences += _diff(theirs.error_class, ours.error_class, "err")
    else:
        differences = list(_diff(expected, observed))
    if lxd and node and ours and theirs and (lxd.message or "") != (node.message or ""):
        differences.append(_text_difference(lxd.message or "", node.message or ""))
    allowances = [allowance for allowance in _ALLOWANCES if re.search(allowance["step"], key)]
    for difference in differences:
        generic = _explain_failure(difference.path, theirs, ours) if ours and theirs else ""
        reasons = (allowance["documented"] for allowance in allowances if _allows(allowance, difference, observed))
        difference.reason = difference.reason or generic or next(reasons, "")
    return Result(key, lxd, node, differences)


def compare(lxd: Mapping[str, Step], node: Mapping[str, Step]) -> list[Result]:
    """Compare all steps that either server reached."""
    return [_compare_step(key, lxd.get(key), node.get(key)) for key in {**lxd, **node}]
