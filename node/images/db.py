"""Queries and transaction functions for image and alias records. This module does not touch image files."""

import re
import time
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import TypedDict, Unpack

import msgspec

from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images import compressors
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, TooLarge, not_found
from lxdnode.node.records import lifecycle_events
from lxdnode.node.records.images import (
    ALIAS_KIND,
    ALIASES,
    IMAGES,
    PLACEMENTS,
    USES,
    Alias,
    Image,
    ImageUse,
    Remote,
    image_group,
)
from lxdnode.node.records.projects import IMAGES_FEATURE, check_has_feature, qualify
from lxdnode.node.store.tables import DEFAULT_PROJECT, Marker, Tx, View

_LAST_USED_RESOLUTION = 60.0
"""Resolution of an image's last-used time in seconds, so that creating many instances does not write it each time."""
_FINGERPRINT = re.compile(r"[0-9a-f]{1,64}")
_MAX_RECORD_SIZE = 256 << 10
"""Maximum size of a new image record in bytes. This is half the transaction limit, since deletion rewrites it and more.
"""


def check_compressor(name: str, *, is_admin: bool) -> None:
    """Check the compression algorithm of a request. "" selects the server's default.

    Raises:
        Invalid: The algorithm is not supported.
        Forbidden: The algorithm has options that only an administrator may use.
    """
    try:
        if name:
            compressors.check(name)
    except ValueError:
        raise Invalid(f'Invalid compression algorithm "{name}"') from None
    if name and not is_admin and not compressors.is_cheap(name):
        raise Forbidden(f'A restricted client cannot compress with "{name}". Give at most a level, such as -6')


def find(view: View, project: str, prefix: str, *, public_only: bool = False) -> tuple[str, Image]:
    """Return (fingerprint, record) of the image with the given fingerprint prefix.

    Raises:
        NotFound: No image matches.
        NodeError: More than one image matches.
    """
    exact = view.get(IMAGES, prefix, image_group(project)) if len(prefix) == 64 else None
    if exact is not None:
        matches = [(prefix, exact)]
    elif _FINGERPRINT.fullmatch(prefix):
        matches = [
            (image_fingerprint, image)
            for image_fingerprint, image in view.all(IMAGES, image_group(project))
            if image_fingerprint.startswith(prefix)
        ]
    else:
        matches = []
    matches = [
        (image_id, image)
        for image_id, image in matches
        if image.phase == "created" and (image.public or not public_only)
    ]
    if not matches:
        raise not_found("Image", prefix)
    if len(matches) > 1:
        raise NodeError(with_remedy("More than one image matches", "Give more digits of the fingerprint"))
    return matches[0]


def all_images(view: View, project: str, *, public_only: bool = False) -> list[tuple[str, Image]]:
    """Return (fingerprint, record) for every image that is not being deleted, sorted by fingerprint."""
    matches = view.all(IMAGES, image_group(project))
    return [
        (image_id, image)
        for image_id, image in matches
        if image.phase == "created" and (image.public or not public_only)
    ]


def find_downloaded(view: View, project: str, source: Remote) -> Image | None:
    """Return the newest local copy of a remote image, or None if it has not been downloaded."""
    copies = (
        image
        for fingerprint, image in all_images(view, project)
        if fingerprint == source.alias or source.is_same_image(image.update_source)
    )
    return max(copies, key=lambda image: image.uploaded_at, default=None)


def projects_with(view: View, fingerprint: str) -> list[str]:
    """Return the projects that have an image, and so need its files."""
    record = view.get(IMAGES, fingerprint)
    others = view.users(_files_reference(fingerprint))
    return [DEFAULT_PROJECT, *others] if record is not None and record.phase == "created" else others


def _files_reference(fingerprint: str) -> str:
    """Return the reference target whose users are the projects, other than the default one, that have an image."""
    return f"image-files:{fingerprint}"


def find_in_any_project(view: View, fingerprint: str) -> Image:
    """Return an image's record from any project that has the image, for the fields that describe its files.

    Raises:
        NotFound: No project has the image.
    """
    return find(view, next(iter(projects_with(view, fingerprint)), DEFAULT_PROJECT), fingerprint)[1]


def all_fingerprints(view: View) -> list[str]:
    """Return the sorted fingerprints of the images in all projects, including those that are being deleted."""
    groups = ("", *view.state.groups(IMAGES.name))
    return sorted({fingerprint for group in groups for fingerprint in view.raw_records(IMAGES.name, group)})


def is_deleted(view: View, fingerprint: str) -> bool:
    """Return whether the last project has deleted an image, but some members may still have its files."""
    record = view.get(IMAGES, fingerprint)
    return record is not None and record.phase == "deleting"


def aliases(view: View, project: str, fingerprint: str) -> list[Alias]:
    """Return an image's aliases, sorted by name."""
    ids = (user.partition(":")[2] for user in view.users(IMAGES.reference(qualify(project, fingerprint))))
    aliases = [alias for id in ids if (alias := view.get(ALIASES, id)) is not None]
    return sorted(aliases, key=lambda alias: alias.name)


def member_ids(view: View, fingerprint: str) -> list[int]:
    """Return the IDs of the members that have an image's files."""
    return sorted(int(number) for number in view.raw_records(PLACEMENTS.name, fingerprint))


def check_size(image: Image) -> None:
    """Raise TooLarge if an image record is so large that the transaction to delete it might not fit."""
    if (size := len(IMAGES.encode(image))) > _MAX_RECORD_SIZE:
        raise TooLarge(
            f"The properties of the image are too large: {size} bytes, at most {_MAX_RECORD_SIZE} are allowed"
        )


def add(tx: Tx, project: str, fingerprint: str, image: Image, member: int) -> None:
    """Insert an image record, and record that a member has the image's files.

    An image that is being deleted is revived.

    Raises:
        AlreadyExists: The image already exists.
    """
    check_has_feature(tx, project, IMAGES_FEATURE)
    if project in projects_with(tx, fingerprint):
        raise AlreadyExists("Image with same fingerprint already exists")
    check_same_files(tx, fingerprint, image)
    if project != DEFAULT_PROJECT:
        if is_deleted(tx, fingerprint):
            tx.delete(IMAGES, fingerprint)
        tx.add_reference(_files_reference(fingerprint), project)
    tx.put(IMAGES, fingerprint, image, image_group(project))
    add_placement(tx, fingerprint, member)


def check_same_files(view: View, fingerprint: str, image: Image) -> None:
    """Raise NodeError if a new image would replace the shared files of another project's image with different ones.

    A split image has the same fingerprint as the concatenation of its two files.
    """
    if projects_with(view, fingerprint) and find_in_any_project(view, fingerprint).split != image.split:
        raise NodeError(
            f"Image {fingerprint[:12]} is already stored as {'one file' if image.split else 'two files'}. Import it in "
            "the same format"
        )


def add_placement(tx: Tx, fingerprint: str, member: int) -> None:
    """Record that a member has an image's files.

    Raises:
        NotFound: The image has been deleted.
    """
    if tx.get(IMAGES, fingerprint) is None and not projects_with(tx, fingerprint):
        raise not_found("Image", fingerprint)
    tx.put(PLACEMENTS, str(member), Marker(), fingerprint)


def remove_placement(tx: Tx, fingerprint: str, member: int) -> None:
    """Record that a member no longer has an image's files.

    If the image is being deleted and no other member has its files, its record is deleted too.
    """
    if tx.get(PLACEMENTS, str(member), fingerprint) is not None:
        tx.delete(PLACEMENTS, str(member), fingerprint)
    if is_deleted(tx, fingerprint) and not tx.raw_records(PLACEMENTS.name, fingerprint):
        tx.delete(IMAGES, fingerprint)


def drop_removed_member(tx: Tx, fingerprint: str, member: int) -> None:
    """Record that a removed member's copy of an image is gone, and delete the image if no copy remains."""
    remove_placement(tx, fingerprint, member)
    if not member_ids(tx, fingerprint):
        for project in projects_with(tx, fingerprint):
            mark_deleting(tx, project, fingerprint)


def replace(
    tx: Tx, project: str, prefix: str, *, public: bool, auto_update: bool, properties: Mapping[str, str]
) -> None:
    """Replace an image's editable fields: `public`, `auto_update` and the properties."""
    if "" in properties:
        raise Invalid("Image property names must not be empty")
    fingerprint, image = find(tx, project, prefix)
    changed = msgspec.structs.replace(image, public=public, auto_update=auto_update, properties=dict(properties))
    if changed != image:
        tx.put(IMAGES, fingerprint, changed, image_group(project))


def set_expiry(tx: Tx, project: str, prefix: str, expires_at: float) -> None:
    """Set an image's expiry date as a Unix timestamp, or 0 for none. Clients display it, and nothing enforces it."""
    fingerprint, image = find(tx, project, prefix)
    if expires_at != image.expires_at:
        tx.put(IMAGES, fingerprint, msgspec.structs.replace(image, expires_at=expires_at), image_group(project))


class Amendment(TypedDict):
    """The changes to an image's record that a request to copy it from another server asks for.

    The values "", False and {} leave a field unchanged.
    """

    filename: str
    public: bool
    auto_update: bool
    properties: Mapping[str, str]


def amend(tx: Tx, project: str, fingerprint: str, **options: Unpack[Amendment]) -> None:
    """Apply the options of a copy request to an image. `auto_update` is ignored if it has no update source.

    Raises:
        NotFound: The image does not exist.
    """
    fingerprint, image = find(tx, project, fingerprint)
    changed = msgspec.structs.replace(
        image,
        filename=options["filename"] or image.filename,
        public=options["public"] or image.public,
        auto_update=image.auto_update or (options["auto_update"] and image.update_source is not None),
        properties={**image.properties, **options["properties"]},
    )
    if changed != image:
        check_size(changed)
        tx.put(IMAGES, fingerprint, changed, image_group(project))


def update_existing(
    tx: Tx, project: str, fingerprint: str, wanted: Callable[[Image], Image], server: str, *, updated: bool = False
) -> None:
    """Update the record of an image that a client asked to copy from `server` but that already exists.

    A cached image without aliases becomes permanent, as `wanted` modifies it. An update source on a different server
    would control where the new aliases point next. That source is therefore dropped, or the request is rejected if
    auto-update applies.

    Args:
        updated: The request enables auto-update.

    Raises:
        NodeError: The image is or would be auto-updated from a different server.
    """
    image = tx.get(IMAGES, fingerprint, image_group(project))
    if image is None or image.phase != "created":
        return
    if image.cached and not aliases(tx, project, fingerprint):
        tx.put(IMAGES, fingerprint, wanted(image), image_group(project))
    elif image.auto_update or updated:
        _check_server(fingerprint, image, server)
    elif image.update_source is not None and image.update_source.server != server:
        tx.put(IMAGES, fingerprint, msgspec.structs.replace(image, update_source=None), image_group(project))


def check_already_public(view: View, project: str, fingerprint: str) -> None:
    """Raise NodeError if a copy request would make an existing private image public.

    A remote server could choose which image becomes public: it can list an image that it does not have, and clients
    pass on its fingerprints.
    """
    if not find(view, project, fingerprint)[1].public:
        raise NodeError(
            f"Image {fingerprint[:12]} already exists and is private: to make it public, use lxd-node image edit"
        )


def _check_server(fingerprint: str, image: Image, server: str) -> None:
    """Raise NodeError if an image has an update source on a server other than `server`."""
    if image.update_source is not None and image.update_source.server != server:
        how = "is kept up to date" if image.auto_update else "would be updated"
        raise NodeError(
            f"Image {fingerprint[:12]} already exists and {how} from {image.update_source.server}: delete it "
            "first, or keep using that server"
        )


def is_use_recent(view: View, project: str, fingerprint: str) -> bool:
    """Return whether an image's recorded last-used time is recent enough to need no update."""
    return (
        time.time() - (view.get(USES, fingerprint, image_group(project)) or ImageUse()).last_used_at
        < _LAST_USED_RESOLUTION
    )


def record_use(tx: Tx, project: str, fingerprint: str) -> None:
    """Set an image's last-used time to now, unless it is already recent."""
    if not is_use_recent(tx, project, fingerprint) and tx.get(IMAGES, fingerprint, image_group(project)) is not None:
        tx.put(USES, fingerprint, ImageUse(last_used_at=time.time()), image_group(project))


def mark_deleting(tx: Tx, project: str, prefix: str) -> str:
    """Delete an image and its aliases from a project, and return its fingerprint.

    If no other project has the image, it is marked for deletion, and each member that has its files then removes them.
    """
    fingerprint, image = find(tx, project, prefix)
    for alias in aliases(tx, project, fingerprint):
        remove_alias(tx, project, alias.name)
    if tx.get(USES, fingerprint, image_group(project)) is not None:
        tx.delete(USES, fingerprint, image_group(project))
    tx.delete(IMAGES, fingerprint, image_group(project))
    if project != DEFAULT_PROJECT:
        tx.remove_reference(_files_reference(fingerprint), project)
    if not projects_with(tx, fingerprint) and tx.raw_records(PLACEMENTS.name, fingerprint):
        tx.put(IMAGES, fingerprint, msgspec.structs.replace(image, phase="deleting"))
    return fingerprint


def check_auto_update_unchanged(view: View, project: str, fingerprint: str, auto_update: bool) -> None:
    """Check that an image's `auto_update` has not changed since its refresh began.

    Raises:
        NodeError: The setting has changed.
        NotFound: The image no longer exists.
    """
    if find(view, project, fingerprint)[1].auto_update != auto_update:
        raise NodeError(f"Image {fingerprint[:12]} was not refreshed: its auto_update was changed during the refresh")


def supersede(tx: Tx, project: str, old: str, new: str, auto_update: bool) -> None:
    """Delete an image in favour of a newer one, which takes over its aliases, profiles and last-used time.

    Raises:
        NodeError: The old image's auto-update setting no longer equals `auto_update`, or the new image's update source
            is a different server, which would then control the aliases.
    """
    check_auto_update_unchanged(tx, project, old, auto_update)
    if (source := find(tx, project, old)[1].update_source) is not None and aliases(tx, project, old):
        _check_server(*find(tx, project, new), source.server)
    for alias in aliases(tx, project, old):
        replace_alias(tx, project, alias.name, new, alias.description)
    profiles, successor = find(tx, project, old)[1].profiles, find(tx, project, new)[1]
    if successor.profiles != profiles:
        tx.put(IMAGES, new, msgspec.structs.replace(successor, profiles=profiles), image_group(project))
    used, since = tx.get(USES, old, image_group(project)), tx.get(USES, new, image_group(project)) or ImageUse()
    if used is not None and used.last_used_at > since.last_used_at:
        tx.put(USES, new, used, image_group(project))
    mark_deleting(tx, project, old)
    tx.event("image-refreshed", lifecycle_events.url("images", old, project=project))


# Aliases


def find_alias(view: View, project: str, name: str) -> tuple[str, Alias]:
    """Return (ID, record) of an image alias by name.

    Raises:
        NotFound: There is no such alias.
    """
    return view.get_by_name(ALIASES, name, project)


def create_alias(tx: Tx, project: str, name: str, target: str, description: str) -> None:
    """Create an image alias. `target` may be a fingerprint prefix."""
    if not name or not target:
        raise Invalid("name and target are required")
    if tx.find(ALIAS_KIND, name, project) is not None:
        raise AlreadyExists(f'Alias "{name}" already exists')
    fingerprint, _image = find(tx, project, target)
    id = str(uuid.uuid4())
    tx.register_name(ALIAS_KIND, name, id, project=project)
    tx.put(ALIASES, id, Alias(name=name, target=fingerprint, description=description, project=project))
    tx.add_reference(IMAGES.reference(qualify(project, fingerprint)), f"alias:{id}")


def create_aliases(tx: Tx, project: str, target: str, wanted: Iterable[tuple[str, str]]) -> None:
    """Create (name, description) aliases for a new image.

    Raises:
        NodeError: An alias already exists.
    """
    for name, description in wanted:
        if tx.find(ALIAS_KIND, name, project) is not None:
            raise NodeError(f"Alias already exists: {name}")
        create_alias(tx, project, name, target, description)


def replace_alias(tx: Tx, project: str, name: str, target: str, description: str) -> None:
    """Replace the target and description of an image alias."""
    if not target:
        raise Invalid("The target field is required")
    id, alias = find_alias(tx, project, name)
    fingerprint, _image = find(tx, project, target)
    if fingerprint != alias.target:
        tx.remove_reference(IMAGES.reference(qualify(project, alias.target)), f"alias:{id}")
        tx.add_reference(IMAGES.reference(qualify(project, fingerprint)), f"alias:{id}")
    tx.put(ALIASES, id, Alias(name=name, target=fingerprint, description=description, project=project))


def rename_alias(tx: Tx, project: str, name: str, new: str) -> None:
    """Rename an image alias."""
    if not new:
        raise Invalid("name and target are required")
    id, alias = find_alias(tx, project, name)
    tx.register_name(ALIAS_KIND, new, id, f'Alias "{new}" already exists', project=project)
    tx.release_name(ALIAS_KIND, name, project)
    tx.put(ALIASES, id, msgspec.structs.replace(alias, name=new))


def remove_alias(tx: Tx, project: str, name: str) -> None:
    """Delete an image alias, leaving its image in place."""
    id, alias = find_alias(tx, project, name)
    tx.release_name(ALIAS_KIND, name, project)
    tx.remove_reference(IMAGES.reference(qualify(project, alias.target)), f"alias:{id}")
    tx.delete(ALIASES, id)
