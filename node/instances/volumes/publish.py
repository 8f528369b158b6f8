"""Publish a local instance or snapshot as an image (`lxc publish`)."""

import platform
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError, with_remedy
from lxdnode.drivers.images import disks, metadata
from lxdnode.drivers.images.architectures import canonical
from lxdnode.drivers.images.metadata import Metadata
from lxdnode.drivers.images.pack import pack
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE
from lxdnode.drivers.linux.idmap import decode
from lxdnode.drivers.oci.config import is_application
from lxdnode.node.errors import NodeError
from lxdnode.node.images import db as image_db
from lxdnode.node.images.files import IncomingImage
from lxdnode.node.images.images import Images, UploadOptions
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.config.image_requirements import PREFIX
from lxdnode.node.instances.intents import check_no_pending_shift
from lxdnode.node.instances.locking import locked
from lxdnode.node.machinery.locks import Action
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.records.instances import STOPPED, Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage.manager import Storage
from lxdnode.node.store.tables import DEFAULT_PROJECT, View

_DISK_IDMAP_KEY = "volatile.last_state.idmap"
_NEVER = datetime(1, 1, 1, tzinfo=UTC).timestamp()
"""Go's zero time. LXD never sets an expiry on a published image, regardless of metadata.yaml."""


@dataclass(frozen=True)
class PublishSource:
    """The instance or snapshot to publish as an image.

    Attributes:
        name: Instance name, or `INSTANCE/SNAPSHOT`.
        properties: Image properties that replace those in the instance's metadata.yaml. None keeps them.
        compressor: Compression program, `none`, or "" for the server's default.
    """

    name: str
    properties: Mapping[str, str] | None
    compressor: str = ""
    project: str = DEFAULT_PROJECT


async def publish(
    node: Node,
    storage: Storage,
    images: Images,
    source: PublishSource,
    wanted: UploadOptions,
    incoming: IncomingImage,
    requestor: str,
) -> tuple[str, int]:
    """Create an image from a stopped local instance or a snapshot, and return (fingerprint, size).

    Raises:
        NodeError: Publishing failed. Messages match LXD's.
    """
    await node.wait_until_ready()
    instance_name, _, snapshot = source.name.partition("/")
    id = db.find(node.store.view(), source.project, instance_name)
    async with AsyncExitStack() as locks:
        with interruptible():
            await locks.enter_async_context(node.locks.hold_named("publish", source.name))
            await locks.enter_async_context(locked(node, id, Action.PUBLISH))
        if not snapshot:
            check_no_pending_shift(node.local_state, id)
        instance = _find(node.store.view(), id, snapshot)
        # A project without `features.images` publishes into the default project, but still has its own setting.
        project = source.project if wanted.project == DEFAULT_PROJECT else wanted.project
        compressor = source.compressor or node.settings.in_project(project, "images.compression_algorithm")
        shifted = decode(instance.status.volatile.get(_DISK_IDMAP_KEY, ""))
        try:
            async with storage.mounted(instance.record.pool, instance.qualified_name) as volume:
                text = await compute(_metadata, volume, instance, source.properties)
                with interruptible():
                    disk = None
                    if instance.type == VIRTUAL_MACHINE:
                        disk = locks.enter_context(disks.spool_file(images.directory))
                        await disks.to_qcow2(volume, disk)
                    await pack(
                        volume,
                        text,
                        compressor,
                        lambda block: incoming.write("metadata", block),
                        shifted=() if disk else shifted,
                        disk=disk,
                        spool=node.directory,
                    )
            await incoming.finish()
        except DriverError as error:
            raise NodeError(str(error)) from None
        if wanted.project in image_db.projects_with(node.store.view(), incoming.fingerprint):
            raise NodeError(f"The image already exists: {incoming.fingerprint}")
        options = replace(wanted, times=(time.time(), _NEVER), is_published=True)
        return await images.import_upload(incoming, options, requestor)


def _find(view: View, id: str, snapshot: str) -> Expanded:
    """Return the expanded instance or snapshot to publish. A running instance is rejected."""
    if snapshot:
        return snapshot_db.as_instance(view, id, snapshot_db.find(view, id, snapshot)[1])
    instance = expand(view, id)
    if instance.status.state != STOPPED:
        raise NodeError(with_remedy("Cannot export a running instance as an image", "Stop it, or publish a snapshot"))
    return instance


def _metadata(volume: Path, instance: Expanded, properties: Mapping[str, str] | None) -> bytes:
    """Return the metadata.yaml for a published image: the instance's own or a generated one, with `properties`.

    The instance's file comes from an untrusted image, so call this from a worker thread.

    Raises:
        DriverError: The instance's metadata.yaml is invalid.
    """
    text = metadata.read_from_volume(volume)
    if is_application(instance.config):
        # It needs its defaults to start. It is no longer the registry's image, so it gets no reference for updates.
        properties = {"type": "oci", "oci.config": instance.config.get("image.oci.config", "{}"), **(properties or {})}
    # An image server lists them outside the image's files.
    required = {key.removeprefix("image."): value for key, value in instance.config.items() if key.startswith(PREFIX)}
    if text is not None and properties is None and not required:
        return text
    if text is None:
        architecture = instance.record.architecture or canonical(platform.machine())
        known = Metadata(architecture=architecture, creation_date=int(time.time()))
    else:
        known = metadata.decode(text)
    chosen = known.properties if properties is None else properties
    return metadata.encode(msgspec.structs.replace(known, properties={**required, **chosen}))
