"""Remove from responses what may differ between two correct servers: IDs, times and addresses."""

import fnmatch
import hashlib
import io
import json
import re
import tarfile
from collections.abc import Collection, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from tests.compat.oracle.transport import Reply

Masks = Sequence[tuple[str, str]]
"""Pairs of a glob pattern for a path in a response, and what is compared there: see `_apply_mask`."""


def load_data(name: str) -> Any:
    """Load a JSON file of the `data` directory."""
    return json.loads((Path(__file__).parent / "data" / f"{name}.json").read_text())


_MASKS = load_data("masks")
_ERROR_CLASSES = load_data("error_classes")
_UUID = re.compile(r"(?<![0-9a-f])[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}(?![0-9a-f])")
_HEX64 = re.compile(r"\b[0-9a-f]{64}\b")
_MAC = re.compile(r"\b00:16:3e(?::[0-9a-f]{2}){3}\b")
_PEM = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?", re.DOTALL)
_TIME = re.compile(r"\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)")
_GO_TIME = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \+0000 UTC")
_JSON_TYPES = {type(None): "null", dict: "object"}
_DROPPED = object()


def error_class(message: str) -> str:
    """Classify an error message, so that differently worded errors can be compared."""
    if not message:
        return ""
    return next((name for name, pattern in _ERROR_CLASSES if re.search(pattern, message, re.IGNORECASE)), "other")


def json_type(value: object) -> str:
    """Return the name of a JSON value's type."""
    return _JSON_TYPES.get(type(value), type(value).__name__)


def digest(data: bytes) -> dict[str, object]:
    """Summarize data that is too large to record."""
    return {"len": len(data), "sha256": hashlib.sha256(data).hexdigest()}


def _normalize_time(match: re.Match[str]) -> str:
    try:
        moment = datetime.fromisoformat(match[0])
    except ValueError:
        return match[0]
    return "<now>" if abs(moment - datetime.now(UTC)) < timedelta(days=1) else moment.astimezone(UTC).isoformat()


def _apply_mask(value: Any, mode: str) -> Any:
    """Reduce a value to its "type", its "keys" or whether it is "nonempty", or "drop" it."""
    if mode == "drop":
        return _DROPPED
    if mode == "nonempty":
        return f"<{json_type(value)} {'nonempty' if value else 'empty'}>"
    if mode == "keys" and isinstance(value, dict):
        return sorted(value)
    return f"<{json_type(value)}>"


def _mask(value: Any, path: str, masks: Masks) -> Any:
    for pattern, mode in masks:
        if fnmatch.fnmatchcase(path, pattern):
            return _apply_mask(value, mode)
    if isinstance(value, dict):
        fields = {key: _mask(item, f"{path}/{key}", masks) for key, item in value.items()}
        return {key: item for key, item in fields.items() if item is not _DROPPED}
    if isinstance(value, list):
        items = [masked for item in value if (masked := _mask(item, f"{path}/[]", masks)) is not _DROPPED]
        if all(isinstance(item, dict) and "name" in item for item in items):
            items.sort(key=lambda item: (str(item["name"]), str(item.get("type"))))
        return items
    return value


def default_masks(url: str) -> Masks:
    """Return the masks of data/masks.json that apply to a URL."""
    return [(entry["path"], entry["as"]) for entry in _MASKS if re.search(entry["route"], url)]


class Normalizer:
    """Normalizes the responses of one server.

    Attributes:
        placeholders: Strings that are specific to this server, each with its replacement.
    """

    def __init__(self, directory: Path, fingerprints: Collection[str]) -> None:
        self.placeholders = [(str(directory), "<dir>")]
        self._fingerprints = fingerprints

    def text(self, text: str) -> str:
        """Replace the variable parts of a string with placeholders."""
        for specific, placeholder in self.placeholders:
            text = text.replace(specific, placeholder)
        text = _UUID.sub("<uuid>", text)
        text = _HEX64.sub(lambda match: match[0] if match[0] in self._fingerprints else "<hex64>", text)
        return _TIME.sub(_normalize_time, _PEM.sub("<pem>", _MAC.sub("<mac>", text)))

    def value(self, value: Any) -> Any:
        """Normalize all strings in a JSON value, and sort lists of strings."""
        if isinstance(value, str):
            return self.text(value)
        if isinstance(value, list):
            items = [self.value(item) for item in value]
            return sorted(items) if all(isinstance(item, str) for item in items) else items
        if isinstance(value, dict):
            return {self.text(key): self.value(item) for key, item in value.items()}
        return value

    def metadata(self, value: Any, path: str, masks: Masks) -> Any:
        """Normalize and mask a JSON value that is located at `path` in a response."""
        masked = _mask(self.value(value), path, masks)
        return None if masked is _DROPPED else masked

    def headers(self, reply: Reply, masks: Masks) -> Any:
        """Return the response headers that clients depend on."""
        headers = {}
        for name, value in reply.headers.items():
            if name == "etag":
                headers[name] = _HEX64.sub("<hex64>", value)
            elif name == "x-lxd-modified":
                headers[name] = "<time>" if _GO_TIME.fullmatch(value) else value
            elif name == "content-type":
                headers[name] = value.partition(";")[0]
            elif name.startswith(("location", "content-disposition", "x-lxd-")):
                headers[name] = self.text(value)
        return _mask(headers, "h", masks)

    def operation(self, operation: Any, masks: Masks, *, finished: bool) -> Any:
        """Normalize an operation. Until it has finished, its status depends on timing and is ignored."""
        if not isinstance(operation, dict):
            return {"not an object": json_type(operation)}
        result = self.metadata(operation, "op", masks)
        result.pop("remedy", None)
        result["may_cancel"] = _apply_mask(result.get("may_cancel"), "type")
        if finished:
            result["err"] = error_class(operation.get("err", ""))
        elif result.get("status_code") in (103, 105, 200, 400, 401):
            result |= dict.fromkeys(("status", "status_code", "err", "metadata"), "<any>")
            if result.get("class") == "websocket" and isinstance(operation.get("metadata"), dict):
                result["metadata"] = self.metadata(operation["metadata"], "wsmeta", masks)
        return result

    def body(self, reply: Reply, mode: str) -> object:
        """Summarize a body that is no JSON envelope, as "text", "bytes", "size", "tar" or "multipart"."""
        match mode:
            case "text":
                return self.text(reply.body.decode(errors="replace"))
            case "bytes":
                return digest(reply.body)
            case "size":
                return {"empty": not reply.body}
            case "tar":
                return _list_tarball(reply.body)
            case "multipart":
                return _list_parts(reply)
        raise ValueError(f"Unknown body mode {mode!r}")


def _list_tarball(data: bytes) -> object:
    try:
        with tarfile.open(fileobj=io.BytesIO(data)) as tar:
            return sorted(member.name.removeprefix("./").rstrip("/") for member in tar)
    except tarfile.TarError as error:
        return f"not a tarball: {type(error).__name__}"


def _list_parts(reply: Reply) -> object:
    boundary = re.search(r'boundary="?([^";]+)', reply.headers.get("content-type", ""))
    if boundary is None:
        return "no boundary"
    parts = []
    for part in reply.body.split(b"--" + boundary[1].encode())[1:-1]:
        headers, _, data = part.strip(b"\r\n").partition(b"\r\n\r\n")
        disposition = re.search(r"content-disposition: *([^\r\n]*)", headers.decode(), re.IGNORECASE)
        parts.append(dict(re.findall(r'(\w+)="?([^";]*)', disposition[1] if disposition else "")) | digest(data))
    return parts
