"""Read and write `metadata.yaml` and `templates/` of images and containers, and render templates before a start.

These files come from untrusted images, so their size is limited and symlinks are not followed. Rendered files are
written only inside the container's root.
"""

import io
import os
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path, PurePosixPath
from typing import Annotated, Any

import msgspec
import structlog
import yaml

from lxdnode.drivers import sandbox
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError, format_os_error, with_remedy
from lxdnode.drivers.images.architectures import canonical
from lxdnode.drivers.images.templating.tags import render
from lxdnode.drivers.images.templating.values import TemplateError, check_time, to_bytes, to_string
from lxdnode.drivers.images.unpack import Format, detect
from lxdnode.drivers.linux import inode_flags
from lxdnode.drivers.linux.files import TEMP_NAME, Attributes, Root

logger = structlog.get_logger(__name__)
NAME, TEMPLATES = "metadata.yaml", "templates"
MAX_FILE_SIZE = 1 << 20
"""Maximum size in bytes of a metadata or template file, which is read into memory."""
MAX_YAML_DEPTH = 100
"""Maximum YAML nesting depth. Older libyaml has no limit and crashes with a stack overflow."""
MAX_YAML_NODES = 100_000
"""Maximum number of YAML nodes. Each takes about 10 microseconds, and one megabyte can hold half a million. A backup
with hundreds of snapshots needs a tenth of this limit.
"""


OwnerId = Annotated[str, msgspec.Meta(pattern=r"^[0-9]{0,10}$")]
Mode = Annotated[str, msgspec.Meta(pattern=r"^0?[0-7]{0,3}$")]


class NotInArchive(DriverError):
    """A tarball has no `metadata.yaml`."""


class Template(msgspec.Struct, frozen=True):
    """A template entry in `metadata.yaml`: its triggers (`when`) and its source file in `templates/`.

    `uid`, `gid` and the octal `mode` are those of the rendered file.
    """

    when: list[str] = []
    create_only: bool = False
    template: str = ""
    properties: dict[str, str] = {}
    uid: OwnerId | msgspec.UnsetType = msgspec.UNSET
    gid: OwnerId | msgspec.UnsetType = msgspec.UNSET
    mode: Mode | msgspec.UnsetType = msgspec.UNSET


class Metadata(msgspec.Struct, frozen=True):
    """The contents of `metadata.yaml`. Dates are Unix timestamps, and an `expiry_date` of 0 means never."""

    architecture: str = ""
    creation_date: int = 0
    expiry_date: int = 0
    properties: dict[str, str] = {}
    templates: dict[str, Template] = {}


async def read(archive: Path) -> Metadata:
    """Read and validate `metadata.yaml` from a unified image or the metadata tarball of a split image.

    Raises:
        DriverError: The file is missing, too large or invalid.
    """
    return await compute(parse, await _search(archive, detect(archive)))


async def _search(archive: Path, kind: Format) -> bytes:
    """Return `metadata.yaml` from anywhere in an archive of any format."""
    out = os.memfd_create(NAME)
    try:
        try:
            await _extract(archive, kind, NAME, out)
        except DriverError as error:
            if "Not found in archive" not in str(error):
                raise
            await _extract(archive, kind, f"./{NAME}", out)  # The name that `tar -C DIR -cf IMAGE .` produces.
        return os.pread(out, MAX_FILE_SIZE, 0)
    except DriverError as error:
        if "Not found in archive" in str(error):
            raise NotInArchive("Metadata tarball is missing metadata.yaml") from None
        raise DriverError(f"Could not extract image metadata.yaml from tar: {error}") from None
    finally:
        os.close(out)


async def _extract(archive: Path, kind: Format, name: str, out: int) -> None:
    # The file size limit kills tar if the file is too large. `--occurrence` stops it at the first match.
    reader = ("unsquashfs", "-cat") if kind.squashfs else ("tar", kind.tar, "--occurrence=1", "-O", "-xf")
    argv = ("prlimit", f"--fsize={MAX_FILE_SIZE}", *reader, "/image", name)
    await sandbox.run(*argv, reads={"/image": archive}, stdout=out, memory=kind.memory)


def decode(text: bytes) -> Metadata:
    """Parse `metadata.yaml` without validating its values. Call from a worker thread.

    Raises:
        DriverError: The text is malformed.
    """
    try:
        return msgspec.convert(_without_nulls(load_untrusted_yaml(text)) or {}, Metadata, strict=False)
    except (yaml.YAMLError, msgspec.ValidationError, RecursionError) as error:
        raise DriverError(f"Could not parse metadata.yaml: {error}") from None


def load_untrusted_yaml(text: bytes) -> Any:
    """Parse untrusted YAML into dicts, lists and strings. Call from a worker thread; it can take two seconds.

    Scalars stay strings, so that a version like 18.04 does not become a number. The caller converts them.

    Raises:
        yaml.YAMLError: The text is malformed, too large or too deep, or uses aliases or %TAG, which can expand without
            bound.
    """
    _reject_tag_directives(text)
    depth = 0
    for number, event in enumerate(yaml.parse(text, Loader=yaml.CBaseLoader)):
        depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
        if depth > MAX_YAML_DEPTH:
            raise yaml.YAMLError(f"nesting depth is more than {MAX_YAML_DEPTH}")
        if isinstance(event, yaml.AliasEvent):
            raise yaml.YAMLError("YAML aliases are not supported: replace them with their values")
        if number > MAX_YAML_NODES:
            raise yaml.YAMLError(f"the document has more than {MAX_YAML_NODES} elements")
    return yaml.load(text, Loader=yaml.CBaseLoader)


def _reject_tag_directives(text: bytes) -> None:
    """Reject %TAG directives by scanning tokens. The parser would first compare them pairwise while holding the GIL."""
    for number, token in enumerate(yaml.scan(text, Loader=yaml.CBaseLoader)):
        if isinstance(token, yaml.DirectiveToken) and token.name == "TAG":
            raise yaml.YAMLError("%TAG directives are not supported: remove them")
        if number > 3 * MAX_YAML_NODES:  # Each node can come with a comma and a colon.
            raise yaml.YAMLError(f"the document has more than {MAX_YAML_NODES} elements")


def dump_yaml(document: Any) -> bytes:
    """Serialize dicts, lists and scalars as YAML without aliases. Call from a worker thread.

    `yaml.dump` first builds a node for every element. Traversing millions of them, in libyaml's binding or in the
    garbage collector, would hold the interpreter lock for seconds.
    """
    start = (yaml.StreamStartEvent(), yaml.DocumentStartEvent())
    end = (yaml.DocumentEndEvent(), yaml.StreamEndEvent())
    events = chain(start, _yaml_events(yaml.SafeDumper(io.StringIO()), document), end)
    text: str = yaml.emit(events, Dumper=yaml.CSafeDumper, allow_unicode=True)
    return text.encode()


def _yaml_events(dumper: Any, value: Any) -> Iterator[yaml.Event]:
    if isinstance(value, dict):
        yield yaml.MappingStartEvent(None, None, True)
        for item in chain.from_iterable(value.items()):
            yield from _yaml_events(dumper, item)
        yield yaml.MappingEndEvent()
    elif isinstance(value, list | tuple):
        yield yaml.SequenceStartEvent(None, None, True)
        for item in value:
            yield from _yaml_events(dumper, item)
        yield yaml.SequenceEndEvent()
    else:
        node = dumper.represent_data(value)
        may_be_unquoted = node.tag == dumper.resolve(yaml.ScalarNode, node.value, (True, False))
        yield yaml.ScalarEvent(None, node.tag, (may_be_unquoted, isinstance(value, str)), node.value)


def encode(metadata: Metadata) -> bytes:
    """Serialize image metadata to the text of `metadata.yaml`."""
    return dump_yaml(msgspec.to_builtins(metadata))


def parse(text: bytes) -> Metadata:
    """Parse `metadata.yaml` and validate its architecture and dates."""
    metadata = decode(text)
    try:
        architecture = canonical(metadata.architecture)
    except ValueError as error:
        raise DriverError(str(error)) from None
    if metadata.creation_date == 0:
        raise DriverError(with_remedy("Missing creation date", "The image must declare creation_date"))
    if max(abs(metadata.creation_date), abs(metadata.expiry_date)) >= 1 << 63:
        raise DriverError("A date in metadata.yaml is out of range. Use a Unix timestamp in seconds")
    return msgspec.structs.replace(metadata, architecture=architecture)


def _without_nulls(document: Any) -> Any:
    """Recursively remove keys that have no value in YAML, such as `templates:`."""
    if not isinstance(document, dict):
        return document
    return {key: _without_nulls(value) for key, value in document.items() if value not in ("null", "~", "")}


def read_from_volume(volume: Path) -> bytes | None:
    """Return the contents of a volume's `metadata.yaml`, or None if it has none."""
    with _files(volume) as files:
        return _read(files, NAME)


def write_to_volume(volume: Path, text: bytes) -> None:
    """Replace a volume's `metadata.yaml`."""
    with _files(volume) as files:
        files.replace(NAME, text)


def list_templates(volume: Path) -> list[str]:
    """Return the sorted file names in a volume's `templates/` directory."""
    with _files(volume) as files:
        if TEMPLATES not in files.list("/"):
            return []
    with _files(volume / TEMPLATES) as templates:
        return sorted(name for name in templates.list("/") if name != TEMP_NAME)


def read_template(volume: Path, name: str) -> bytes | None:
    """Return the contents of a template file, or None if it does not exist.

    Raises:
        DriverError: The name is invalid or the file cannot be read.
    """
    if name not in list_templates(volume):
        check_template(name)
        return None
    with _files(volume / TEMPLATES) as templates:
        return _read(templates, name)


def write_template(volume: Path, name: str, text: bytes) -> None:
    """Create or replace a template file, creating `templates/` if necessary."""
    check_template(name)
    with _files(volume) as files:
        if TEMPLATES not in files.list("/"):
            files.make_directory(TEMPLATES, Attributes(mode=0o711))
    with _files(volume / TEMPLATES) as templates:
        templates.replace(name, text)


def delete_template(volume: Path, name: str) -> None:
    """Delete an existing template file from a volume."""
    check_template(name)
    with _files(volume / TEMPLATES) as templates:
        templates.delete(name)


def check_template(name: str) -> None:
    """Raise `DriverError` if `name` is not a valid template file name."""
    if not name or "/" in name or "\0" in name or name in (".", "..", TEMP_NAME):
        raise DriverError(with_remedy("Invalid template filename", "Use a plain file name without slashes"))


@contextmanager
def _files(directory: Path) -> Iterator[Root]:
    try:
        with Root(directory, ()) as root:
            yield root
    except OSError as error:
        raise DriverError(f"{directory}: {error.filename}: {error.strerror}") from None


def _read(files: Root, name: str) -> bytes | None:
    try:
        return files.read(name, MAX_FILE_SIZE)
    except FileNotFoundError:
        return None


# Template rendering.

_MODE, _PARENT_MODE = 0o644, 0o755
_MAX_TEMPLATES = 64
"""Maximum templates per start. Each can take half a second, and autostarted containers wait for each other."""
_MAX_RENDERED_BYTES = 8 << 20
_RENDER_CPU_SECONDS = 10
"""Total CPU seconds for all templates, since the step budget underestimates some work. Wall time would fail on a busy
host.
"""


@dataclass(frozen=True)
class Context:
    """Container data available to templates. `container` has name, type, architecture, privileged and ephemeral."""

    container: Mapping[str, str]
    config: Mapping[str, str]
    devices: Mapping[str, Mapping[str, str]]


def render_templates(volume: Path, root: Root, triggers: Collection[str], context: Context) -> None:
    """Render the templates of a container whose `when` includes one of `triggers`.

    Raises:
        DriverError: A template failed. The container must not start without the file.
    """
    due = _due(volume, triggers)
    deadline = time.thread_time() + _RENDER_CPU_SECONDS
    for path, template, trigger in due:
        _render(volume, root, path, template, trigger, context, deadline)


def render_to_memory(volume: Path, triggers: Collection[str], context: Context) -> list[tuple[str, Template, bytes]]:
    """Like `render_templates`, but return (path in the guest, template, content) for a guest to write itself."""
    rendered = []
    size = 0
    deadline = time.thread_time() + _RENDER_CPU_SECONDS
    for path, template, trigger in _due(volume, triggers):
        with _template_errors(path, template):
            variables = _variables(path, template, trigger, context)
            content = to_bytes(render(_source(volume, template.template), variables, deadline))
            size += len(content)
            if size > _MAX_RENDERED_BYTES:
                raise DriverError(f"the templates produce more than {_MAX_RENDERED_BYTES} bytes")
        rendered.append((path, template, content))
    return rendered


def _due(volume: Path, triggers: Collection[str]) -> list[tuple[str, Template, str]]:
    """Return (path, template, trigger) for the templates that one of `triggers` selects."""
    text = read_from_volume(volume)
    if text is None:
        return []
    templates = decode(text).templates.items()
    due = [
        (path, template, trigger) for path, template in templates for trigger in triggers if trigger in template.when
    ]
    if len(due) > _MAX_TEMPLATES:
        raise DriverError(f"The instance has {len(due)} templates to render, but the limit is {_MAX_TEMPLATES}")
    return due


def _render(
    volume: Path, root: Root, path: str, template: Template, trigger: str, context: Context, deadline: float
) -> None:
    with _template_errors(path, template):
        exists = _exists(root, path)
        if exists and template.create_only:
            return
        if exists and _is_protected(root, path):  # The owner has locked the file so that nothing rewrites it.
            logger.warning("template skipped: the file is immutable or append-only", volume=str(volume), path=path)
            return
        text = render(_source(volume, template.template), _variables(path, template, trigger, context), deadline)
        _write(root, path, template, text, exists, deadline)


@contextmanager
def _template_errors(path: str, template: Template) -> Iterator[None]:
    try:
        yield
    except (DriverError, TemplateError, OSError, ValueError, RecursionError, OverflowError) as error:
        reason = format_os_error(error) if isinstance(error, OSError) else error
        raise DriverError(f"Failed to render template {template.template} for {path}: {reason}") from None


def _source(volume: Path, name: str) -> str:
    text = read_template(volume, name)
    if text is None:
        raise DriverError("no such template")
    return text.decode(errors="surrogateescape")


def _variables(path: str, template: Template, trigger: str, context: Context) -> dict[str, Any]:
    def config_get(key: Any = "", default: Any = "") -> Any:
        value = context.config.get(to_string(key))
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
    with suppress(FileNotFoundError), root.open_path(path) as descriptor:
        return inode_flags.is_protected("", descriptor)
    return False  # A dangling symlink.


def _exists(root: Root, path: str) -> bool:
    try:
        root.status(path)
    except FileNotFoundError:
        return False
    return True


def _write(root: Root, path: str, template: Template, text: str, exists: bool, deadline: float) -> None:
    """Write a rendered file. By default an existing file keeps its owner and mode, and a new one belongs to root."""
    if not exists:
        for parent in reversed(PurePosixPath(path).parents):
            check_time(deadline)  # With long symlinks each lookup takes milliseconds, and there may be thousands.
            if str(parent) not in ("/", ".") and not _exists(root, str(parent)):
                root.make_directory(str(parent), Attributes(mode=_PARENT_MODE))
    default_mode = None if exists else _MODE
    attributes = Attributes(
        uid=int(template.uid) if template.uid else None,
        gid=int(template.gid) if template.gid else None,
        mode=int(template.mode, 8) if template.mode else default_mode,
    )
    with open(root.create(path, attributes), "wb") as file:
        file.write(to_bytes(text))
