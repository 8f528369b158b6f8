"""`metadata.yaml` and `templates/`: what an image says about itself (spec/images.md 1), and a container keeps of it,
beside its root file system.

Owns the fields, rules and limits of these files, and which template is rendered into a container before a start, and
with what (spec/containers.md 11; the language is `templating/`'s). Refuses to follow a link, since whoever made the
image may have put one there, and to leave the container's root."""

import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

import msgspec
import structlog
import trio
import yaml

from lxdnode.drivers import jail
from lxdnode.drivers.errors import DriverError, explain
from lxdnode.drivers.host import inode_flags
from lxdnode.drivers.images.architectures import canonical
from lxdnode.drivers.images.templating.tags import render
from lxdnode.drivers.images.templating.values import TemplateError, check_time, shown, to_bytes
from lxdnode.drivers.images.unpack import detect
from lxdnode.drivers.runtime.files import NEW, Attributes, Root

logger = structlog.get_logger(__name__)
NAME, TEMPLATES = "metadata.yaml", "templates"
LIMIT = 1 << 20
"""Bytes of one file: it is read into memory, and whoever made an image chose its size."""
_DEEPEST = 100
"""Levels of maps and lists. Older versions of libyaml have no limit: the stack overflows, and the process dies."""
MOST = 100_000
"""Keys, texts, maps and lists of a text: each takes some ten microseconds, and a megabyte of `[a,a,a` has half a
million. A backup with hundreds of snapshots has a tenth of this."""


class Template(msgspec.Struct, frozen=True):
    """A file that is rendered into the container: at which events (`when`), from which file of `templates/`."""

    when: list[str] = []
    create_only: bool = False
    template: str = ""
    properties: dict[str, str] = {}


class Metadata(msgspec.Struct, frozen=True):
    """The fields of `metadata.yaml`. Dates are Unix seconds; an `expiry_date` of 0 is none."""

    architecture: str = ""
    creation_date: int = 0
    expiry_date: int = 0
    properties: dict[str, str] = {}
    templates: dict[str, Template] = {}


async def read(archive: Path) -> Metadata:
    """The metadata of a unified image, or of the metadata half of a split one. DriverError with LXD's words."""
    compression = detect(archive).tar
    out = os.memfd_create(NAME)
    try:
        try:
            await _extract(archive, compression, NAME, out)
        except DriverError as error:
            if "Not found in archive" not in str(error):
                raise
            await _extract(archive, compression, f"./{NAME}", out)  # `tar -C FOLDER -cf IMAGE .` names it so.
        text = os.pread(out, LIMIT, 0)
    except DriverError as error:
        raise DriverError(f"Could not extract image metadata.yaml from tar: {error}") from None
    finally:
        os.close(out)
    return await trio.to_thread.run_sync(parse, text)


async def _extract(archive: Path, compression: str, name: str, out: int) -> None:
    # The limit ends tar when the file is larger; `--occurrence` ends it as soon as the file was found.
    argv = ("prlimit", f"--fsize={LIMIT}", "tar", compression, "--occurrence=1", "-O", "-xf", "/image", name)
    await jail.run(*argv, reads={"/image": archive}, stdout=out)


def decode(text: bytes) -> Metadata:
    """The file's text as it is. DriverError with LXD's words. Call it from a worker thread."""
    try:
        return msgspec.convert(_without_nulls(load_plain(text)) or {}, Metadata, strict=False)
    except (yaml.YAMLError, msgspec.ValidationError, RecursionError) as error:
        raise DriverError(f"Could not parse metadata.yaml: {error}") from None


def load_plain(text: bytes) -> Any:
    """What YAML of strangers says (of images, of backups), in maps, lists and texts: a version 18.04 is no number, and
    the types that the caller converts it to say what is meant. yaml.YAMLError for wrong text, for one that says more
    than MOST things, and for aliases and %TAG: a few lines of them stand for more than any host can walk through, and
    nobody's tools write them here. It may take a second or two: call it from a worker thread."""
    _refuse_tag_directives(text)
    depth = 0
    for number, event in enumerate(yaml.parse(text, Loader=yaml.CBaseLoader)):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > _DEEPEST:
            raise yaml.YAMLError(f"its nesting depth is more than {_DEEPEST}")
        if isinstance(event, yaml.AliasEvent):
            raise yaml.YAMLError("aliases are not taken: write out what they stand for")
        if number > MOST:
            raise yaml.YAMLError(f"it says more than {MOST} things")
    return yaml.load(text, Loader=yaml.CBaseLoader)


def _refuse_tag_directives(text: bytes) -> None:
    """By tokens: before the parser tells of the first, it has compared all with each other, and no other thread ran."""
    for number, token in enumerate(yaml.scan(text, Loader=yaml.CBaseLoader)):
        if isinstance(token, yaml.DirectiveToken) and token.name == "TAG":
            raise yaml.YAMLError("%TAG is not taken: leave it out")
        if number > 3 * MOST:  # A thing comes with a comma or a colon, or both.
            raise yaml.YAMLError(f"it says more than {MOST} things")


def encode(metadata: Metadata) -> bytes:
    """The file's text."""
    return yaml.safe_dump(msgspec.to_builtins(metadata), sort_keys=False, allow_unicode=True).encode()


def parse(text: bytes) -> Metadata:
    """As `decode`, and checks that an image may have it."""
    metadata = decode(text)
    try:
        architecture = canonical(metadata.architecture)
    except ValueError as error:
        raise DriverError(str(error)) from None
    if metadata.creation_date == 0:
        raise DriverError("Missing creation date.")
    if max(abs(metadata.creation_date), abs(metadata.expiry_date)) >= 1 << 63:
        raise DriverError("A date in metadata.yaml is out of range: give seconds since 1970")
    return msgspec.structs.replace(metadata, architecture=architecture)


def _without_nulls(document: Any) -> Any:
    """A map without the keys that YAML gives no value (`templates:`), at every level."""
    if not isinstance(document, dict):
        return document
    return {key: _without_nulls(value) for key, value in document.items() if value not in ("null", "~", "")}


def text_in(volume: Path) -> bytes | None:
    """The text of metadata.yaml; None when there is none. DriverError."""
    with _files(volume) as files:
        return _read(files, NAME)


def replace_in(volume: Path, text: bytes) -> None:
    """Replaces metadata.yaml. DriverError."""
    with _files(volume) as files:
        files.replace(NAME, text)


def list_templates(volume: Path) -> list[str]:
    """The names of the files in templates/, sorted."""
    with _files(volume) as files:
        if TEMPLATES not in files.list("/"):
            return []
    with _files(volume / TEMPLATES) as templates:
        return sorted(name for name in templates.list("/") if name != NEW)


def read_template(volume: Path, name: str) -> bytes | None:
    """A template; None when there is none. DriverError for what is no name of a file."""
    if name not in list_templates(volume):
        check_template(name)
        return None
    with _files(volume / TEMPLATES) as templates:
        return _read(templates, name)


def write_template(volume: Path, name: str, text: bytes) -> None:
    """Makes or replaces a template, and templates/ when it is missing. DriverError."""
    check_template(name)
    with _files(volume) as files:
        if TEMPLATES not in files.list("/"):
            files.make_directory(TEMPLATES, Attributes(mode=0o711))
    with _files(volume / TEMPLATES) as templates:
        templates.replace(name, text)


def delete_template(volume: Path, name: str) -> None:
    """Removes a template that exists."""
    check_template(name)
    with _files(volume / TEMPLATES) as templates:
        templates.delete(name)


def check_template(name: str) -> None:
    """DriverError with LXD's words for what is no name of a file."""
    if not name or "/" in name or "\0" in name or name in (".", "..", NEW):
        raise DriverError("Invalid template filename")


@contextmanager
def _files(folder: Path) -> Iterator[Root]:
    try:
        with Root(folder, ()) as root:
            yield root
    except OSError as error:
        raise DriverError(f"{folder}: {error.filename}: {error.strerror}") from None


def _read(files: Root, name: str) -> bytes | None:
    try:
        return files.read(name, LIMIT)
    except FileNotFoundError:
        return None


# Templates in a container.

_MODE, _PARENT_MODE = 0o644, 0o755
_MOST_DUE = 64
"""Templates of one start. Each may take half a second, and those that start with the daemon wait for each other."""
_SECONDS = 10
"""For all of them together, since steps count some work too low. Of a processor: a busy host refuses no template."""


@dataclass(frozen=True)
class Context:
    """What templates see of a container; `container` has name, type, architecture, privileged and ephemeral as text."""

    container: Mapping[str, str]
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]


def render_templates(volume: Path, root: Root, triggers: Collection[str], context: Context) -> None:
    """Renders every template of `volume` (metadata.yaml, templates/) whose `when` has one of the triggers.

    DriverError naming the template: a start without its files would run something else than what was asked for."""
    text = text_in(volume)
    if text is None:
        return
    found = decode(text).templates.items()
    due = [(path, template, trigger) for path, template in found for trigger in triggers if trigger in template.when]
    if len(due) > _MOST_DUE:
        raise DriverError(f"{len(due)} templates of the container are due, and at most {_MOST_DUE} are rendered")
    end = time.thread_time() + _SECONDS
    for path, template, trigger in due:
        _render(volume, root, path, template, trigger, context, end)


def _render(
    volume: Path, root: Root, path: str, template: Template, trigger: str, context: Context, end: float
) -> None:
    try:
        exists = _exists(root, path)
        if exists and template.create_only:
            return
        if exists and _is_protected(root, path):  # The owner has locked the file so that nothing rewrites it.
            logger.warning("template skipped: the file is immutable or append-only", volume=str(volume), path=path)
            return
        text = render(_source(volume, template.template), _variables(path, template, trigger, context), end)
        _write(root, path, text, exists, end)
    except (DriverError, TemplateError, OSError, ValueError, RecursionError, OverflowError) as error:
        words = explain(error) if isinstance(error, OSError) else error
        raise DriverError(f"Template {template.template} of {path} cannot be rendered: {words}") from None


def _source(volume: Path, name: str) -> str:
    text = read_template(volume, name)
    if text is None:
        raise DriverError("no such template")
    return text.decode(errors="surrogateescape")


def _variables(path: str, template: Template, trigger: str, context: Context) -> dict[str, Any]:
    def config_get(key: Any = "", default: Any = "") -> Any:
        value = context.config.get(shown(key))
        return default if value is None else value.rstrip("\r\n")

    return {
        "trigger": trigger,
        "path": path,
        "container": dict(context.container),
        "instance": dict(context.container),
        "config": dict(context.config),
        "devices": {name: dict(device) for name, device in context.devices.items()},
        "properties": dict(template.properties),
        "config_get": config_get,
    }


def _is_protected(root: Root, path: str) -> bool:
    with suppress(FileNotFoundError), root.at(path) as descriptor:
        return inode_flags.is_protected("", descriptor)
    return False  # A dangling symlink.


def _exists(root: Root, path: str) -> bool:
    try:
        root.status(path)
    except FileNotFoundError:
        return False
    return True


def _write(root: Root, path: str, text: str, exists: bool, end: float) -> None:
    """What exists keeps owner and mode; something new is root's, with its parents."""
    if not exists:
        for parent in reversed(PurePosixPath(path).parents):
            check_time(end)  # Below long links each takes milliseconds, and there may be thousands.
            if str(parent) not in ("/", ".") and not _exists(root, str(parent)):
                root.make_directory(str(parent), Attributes(mode=_PARENT_MODE))
    with open(root.create(path, Attributes(mode=None if exists else _MODE)), "wb") as file:
        file.write(to_bytes(text))
