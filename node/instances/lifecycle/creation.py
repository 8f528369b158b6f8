"""Resolve an instance creation request into a target member, a source and a configuration.

This module validates the request with LXD's error messages and works out what the instance inherits from its source.
It does not create the instance or forward the request.
"""

import secrets
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Protocol, TypedDict

from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.images.architectures import canonical
from lxdnode.drivers.instance_type import CONTAINER, VIRTUAL_MACHINE
from lxdnode.node.errors import Invalid, NodeError, NotImplementedHere
from lxdnode.node.images import db as image_db
from lxdnode.node.images import profiles as image_profiles
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.instances import db, snapshot_db
from lxdnode.node.instances.config import identity, instance_types, validation, vm_disks, volatile
from lxdnode.node.instances.config.vm_state_policy import STATEFUL
from lxdnode.node.instances.lifecycle.lifecycle import Lifecycle
from lxdnode.node.instances.placement import placement
from lxdnode.node.instances.volumes.source import (
    CopySource,
    ImageSource,
    InstanceSource,
    RemoteCopySource,
    RemoteImageSource,
    SnapshotSource,
)
from lxdnode.node.members import db as member_db
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.projects import admission, restrictions
from lxdnode.node.records.images import OCI, Remote, is_remote, secret_of
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, PLACEMENT_GROUP
from lxdnode.node.records.instances import KIND, Expanded, apply_profiles, expand
from lxdnode.node.records.profiles import DEFAULT as DEFAULT_PROFILE
from lxdnode.node.records.profiles import PROFILES
from lxdnode.node.records.projects import IMAGES_FEATURE, effective_project, get_project
from lxdnode.node.settings.keys import DEFAULT_ARCHITECTURE, VM_STATEFUL
from lxdnode.node.state import Node
from lxdnode.node.store.tables import View

_NO_IMAGE = "Must specify one of alias, fingerprint or properties for init from image"
_COPIED_VOLATILE = ("volatile.base_image", "volatile.last_state.idmap")
_ATTEMPTS = 100
_ADJECTIVES = """
able amber apt bold brave brief bright brisk calm clear clever cosmic crisp daring deep eager early easy equal
even fair fast fine firm fit fond free fresh full gentle glad golden grand great happy hardy honest humble
ideal just keen kind large light lively loyal lucid lucky mellow merry mighty modest neat new nice noble open
patient plain polite prime proper proud pure quick quiet rapid ready rich robust safe sharp simple smart
smooth snug sound steady still strong sturdy sunny super sure swift tidy trim true upbeat valid vital vivid
warm whole wise witty young
"""
_ANIMALS = """
ant badger bat bear beaver bee bison boar buck camel carp cat cheetah civet clam cobra cod condor coral cow
crab crane cricket crow deer dingo dog dolphin donkey dove dragon duck eagle eel egret elk emu falcon ferret
finch fish fox frog gecko gibbon goat goose gopher grouse gull hare hawk hen heron hippo horse hound husky
ibex ibis jackal jaguar jay kite kiwi koala lark lemur leopard lion lizard llama lynx magpie marlin marmot
mink mole moose moth mouse mule newt otter owl ox panda parrot pig pike pony puma quail rabbit ram rat raven
robin seal shark sheep shrew skunk sloth snail snipe sparrow squid stag stork swan tapir tiger toad trout tuna
turtle viper walrus wasp weasel whale wolf wombat worm wren yak zebra
"""


class CreateRequestSource(Protocol):
    """The `source` field of an instance creation request."""

    type: str
    mode: str
    alias: str
    fingerprint: str
    properties: dict[str, str]
    server: str
    protocol: str
    certificate: str
    secret: str
    source: str
    project: str
    container_only: bool
    instance_only: bool
    base_image: str
    refresh: bool
    allow_inconsistent: bool


class CreateRequest(Protocol):
    """An instance creation request.

    Attributes:
        instance_type: Size preset, such as `c2-m4`.
        profiles: Profile names, or None for those of the source.
    """

    name: str
    type: str
    architecture: str
    config: dict[str, str]
    devices: dict[str, dict[str, str]]
    ephemeral: bool
    profiles: list[str] | None
    stateful: bool
    description: str
    instance_type: str

    @property
    def source(self) -> CreateRequestSource:
        """Source from which the instance is created."""


def member_for(
    view: View,
    node: Node,
    launches: placement.Launches,
    project: str,
    request: CreateRequest,
    target: str,
    forwarded: bool,
) -> int:
    """Return the ID of the member that should create the instance.

    Args:
        target: A member's name, `@GROUP`, or "". Without it, a copy is created on its source's member if possible.
        forwarded: Another member has already chosen this one.

    Raises:
        NodeError: The instance cannot be created on any member.
    """
    validation.reject_snapshot_name(request.name)
    validation.check_any_pool_exists(view)
    if refreshed := instance_to_refresh(view, project, request):
        member = expand(view, refreshed).record.member
        if target and member_db.resolve_target(view, target) != member:
            raise Invalid(f'Cannot refresh "{request.name}" on {target}: it is on {member_db.name_of(view, member)}')
        return member
    if target and not target.startswith(placement.GROUP_PREFIX):
        return placement.check_target(view, project, member_db.resolve_target(view, target))
    if forwarded or not (target or member_db.is_clustered(view)):
        return node.member
    workload = _workload(view, node, project, request)
    if request.source.type == "copy" and not target and not workload.config.get(PLACEMENT_GROUP):
        source = _source_member(view, project, request.source)
        if placement.accepts(view, project, source):
            return source
    group = target.removeprefix(placement.GROUP_PREFIX)
    return launches.place(view, request.name, workload, group, downloads=is_remote(request.source))


def instance_to_refresh(view: View, project: str, request: CreateRequest) -> str | None:
    """Return the ID of the existing instance that a request refreshes, or None if it creates an instance."""
    is_refresh = request.source.refresh and request.source.type in ("copy", "migration")
    return view.find(KIND, request.name, project) if is_refresh else None


def _workload(view: View, node: Node, project: str, request: CreateRequest) -> placement.Workload:
    """Return what the instance of a creation request needs from its member."""
    if request.source.type == "copy":
        origin = _find_origin(view, node, project, request.source, request.type)
    else:
        origin = InstanceSource()
        with suppress(NodeError):  # `resolve_request` reports it.
            origin = _find_origin(view, node, project, request.source, request.type)
    names = origin.profiles if request.profiles is None else request.profiles
    ids = validation.profile_ids(view, project, [DEFAULT_PROFILE] if names is None else names)
    size = instance_types.limits(request.instance_type) if request.instance_type else {}
    own = db.InstanceSpec(
        request.name,
        project=project,
        config=origin.config | size | request.config,
        devices=origin.devices | request.devices,
    )
    own = _without_identity(view, own, origin, request)  # A copy does not have to be with the stack of its source.
    profiles = [profile for id in ids if (profile := view.get(PROFILES, id))]
    config, devices = apply_profiles(profiles, own.config, own.devices)
    # The architecture of a remote image's alias depends on the member.
    architecture = origin.architecture or ("" if request.source.type == "image" else request.architecture)
    architecture = architecture or node.settings.in_project(project, DEFAULT_ARCHITECTURE)
    return placement.Workload(
        project, _architecture(architecture), config, devices, type=origin.type or request.type or CONTAINER
    )


def resolve_request(
    view: View, node: Node, project: str, request: CreateRequest
) -> tuple[db.InstanceSpec, InstanceSource]:
    """Resolve a creation request into the new instance's specification and its source.

    Raises:
        NodeError: The request is invalid. Messages match LXD's.
    """
    _check_stateful_copy(request)
    if request.source.type in ("image", "none") and restrictions.is_restricted(record := get_project(view, project)):
        # Only a copy or a migration has a reason to bring the volatile keys of another server.
        restrictions.check_config(record, f'instance "{request.name}"', volatile.split(request.config)[1])
    if request.source.type in ("image", "none") and (given := request.config.get(volatile.UUID)):
        try:
            INSTANCE_KEYS.check(volatile.UUID, given)
        except ValueError as error:
            raise Invalid(str(error)) from None
    origin = _find_origin(view, node, project, request.source, request.type)
    size = instance_types.limits(request.instance_type) if request.instance_type else {}
    origin.check_type(request.type)
    wanted = db.InstanceSpec(
        type=origin.type or request.type or CONTAINER,
        name=request.name or generate_name(lambda name: view.find(KIND, name, project) is not None),
        architecture=origin.architecture or _architecture(request.architecture),
        description=request.description,
        ephemeral=request.ephemeral,
        config=origin.config | size | volatile.without_disk_idmap(request.config),
        devices=origin.devices | request.devices,
        profiles=origin.profiles if request.profiles is None else request.profiles,
        volume=origin.volume,
        volume_description=origin.volume_description,
        trigger=origin.trigger,
        project=project,
        source_config=(request.config, request.devices)
        if request.source.type == "migration"
        else (origin.config, origin.devices),
        is_new=request.source.type in ("image", "none"),
    )
    wanted = _without_identity(view, wanted, origin, request)
    is_new_vm = wanted.type != CONTAINER and wanted.is_new
    if is_new_vm and node.settings.flag(VM_STATEFUL) and STATEFUL not in _workload(view, node, project, request).config:
        wanted = replace(wanted, config={**wanted.config, STATEFUL: "true"})
    return wanted, origin


def _without_identity(
    view: View, wanted: db.InstanceSpec, origin: InstanceSource, request: CreateRequest
) -> db.InstanceSpec:
    """Remove what identifies the source from a copy. An instance that moves here from another server keeps it.

    `lxc` repeats the settings of the source in its request. It includes the UUID and the generated MAC addresses only
    for a move or a refresh.
    """
    if request.source.type not in ("copy", "migration"):
        return wanted
    source_uuid = request.config.get(volatile.UUID, "")
    original = None
    if request.source.type == "copy":
        original = (origin.config | (volatile.split(request.config)[1] if source_uuid else {}), origin.devices)
    elif not request.source.refresh and identity.without_generated(request.config) != request.config:
        return wanted
    bridged = identity.bridged_nics(view, wanted.project, wanted.devices)
    # The volumes of an original on another server are not here.
    copy = db.as_copy(wanted, original, bridged, own_disks=() if original else wanted.devices)
    return replace(copy, refreshed_from=source_uuid if request.source.refresh else "")


def left_out(request: CreateRequest, wanted: db.InstanceSpec) -> list[str]:
    """Return the settings that a client has requested for a copy, but that the copy does not get.

    Each has the form `KEY` or `DEVICE.KEY`. Volatile keys are omitted.

    A copy from another server cannot tell the values that its client has chosen from those of its source.
    """
    keys = volatile.split(request.config)[0].keys() - wanted.config.keys()
    for name, device in request.devices.items():
        keys |= {f"{name}.{key}" for key in device.keys() - wanted.devices.get(name, {}).keys()}
    return sorted(keys)


async def create(
    node: Node,
    instances: Lifecycle,
    downloads: Downloads,
    wanted: db.InstanceSpec,
    origin: InstanceSource,
    operation: Operation,
    requestor: str,
) -> str:
    """Create an instance, first downloading its image if necessary, and return its ID."""
    if isinstance(origin, RemoteImageSource):
        if admission.has_policy(node.store.view(), wanted.project):  # Fail before the download.
            # The keys of applications are valid only with this property, which the image has yet to supply.
            known = {"image.type": "oci"} if origin.source.protocol == OCI else {}
            preview = replace(wanted, config={**known, **wanted.config})
            await node.store.dry_run_pure(lambda tx: db.reserve(tx, new_id(), preview, instances.host, operation.id))
        origin = await download(node, downloads, wanted.project, origin, operation, requestor)
        origin.check_type(wanted.type)
        wanted = replace(
            wanted,
            architecture=origin.architecture,
            config={**origin.config, **wanted.config},
            profiles=origin.profiles if wanted.profiles is None else wanted.profiles,
        )
    id = new_id()
    await instances.create(id, wanted, origin, operation.id, requestor)
    return id


async def download(
    node: Node, downloads: Downloads, project: str, origin: RemoteImageSource, operation: Operation, requestor: str
) -> ImageSource:
    """Download the image for an instance in `project` unless it is cached, and return it as a local source."""
    with interruptible():
        report = operation.progress("download_progress")
        owner = effective_project(node.store.view(), project, IMAGES_FEATURE)
        fingerprint = await downloads.for_instance(owner, origin.source, requestor, report, secret=origin.secret)
    return local_image_source(node.store.view(), project, owner, fingerprint)


def rebuild_source(view: View, project: str, request: CreateRequestSource, kind: str) -> InstanceSource:
    """Resolve the `source` field of a rebuild request, or raise Invalid or NotFound."""
    if request.type not in ("image", "none"):
        raise Invalid(f'Cannot rebuild from a source of type "{request.type}": use "image" or "none"')
    return _image_source(view, project, request, kind) if request.type == "image" else InstanceSource()


def _check_stateful_copy(request: CreateRequest) -> None:
    """Raise Invalid if a stateful copy would have a different name than its source."""
    copied = request.source.source
    if request.source.type == "copy" and request.stateful and request.name != copied.partition("/")[0]:
        raise Invalid(
            f'Copying stateful instances requires that source "{copied}" and target "{request.name}" name be identical'
        )


def _architecture(name: str) -> str:
    try:
        return canonical(name) if name else ""
    except ValueError as error:
        raise Invalid(str(error)) from None


def _find_origin(view: View, node: Node, project: str, request: CreateRequestSource, kind: str) -> InstanceSource:
    """Resolve the `source` field of a request to create an instance of the type `kind`, where "" stands for any.

    Raises:
        Invalid: The source is malformed.
        NotFound: The source image or instance does not exist.
        NotImplementedHere: The migration mode is not supported.
    """
    if request.type == "none":
        return InstanceSource()
    if request.type == "image":
        return _image_source(view, project, request, kind)
    if request.type == "copy":
        return _copy_source(view, node, request.project or project, request)
    if request.type == "migration":
        if request.mode not in ("pull", "push"):
            raise NotImplementedHere(f'Mode "{request.mode}" not implemented')
        base = {"volatile.base_image": request.base_image} if request.base_image else {}
        return InstanceSource(config=base, trigger="")
    raise Invalid(f"Unknown source type {request.type}")


def _image_source(view: View, project: str, request: CreateRequestSource, kind: str) -> InstanceSource:
    """Resolve the image source of an instance in `project` to a local or remote image."""
    if not is_remote(request):
        owner = effective_project(view, request.project or project, IMAGES_FEATURE)
        return local_image_source(view, project, owner, _fingerprint(view, owner, request, kind))
    if not (request.fingerprint or request.alias):
        raise Invalid("Property match is only supported for local images" if request.properties else _NO_IMAGE)
    remote = Remote.from_request(request, type=kind, project=project)
    # The profiles decide the placement and the project's checks, which precede the download.
    downloaded = image_db.find_downloaded(view, effective_project(view, project, IMAGES_FEATURE), remote)
    profiles = None if downloaded is None else image_profiles.names(view, project, downloaded)
    return RemoteImageSource(source=remote, secret=secret_of(request), profiles=profiles)


def local_image_source(view: View, project: str, owner: str, fingerprint: str) -> ImageSource:
    """Return the source of an instance in `project` for an image of the project `owner`, given a fingerprint prefix.

    Raises:
        NotFound: No image matches.
    """
    fingerprint, image = image_db.find(view, owner, fingerprint)
    config = {f"image.{key}": value for key, value in image.properties.items() if key}
    config |= {"volatile.base_image": fingerprint}
    return ImageSource(
        fingerprint=fingerprint,
        project=owner,
        type=image.type,
        disk_size=image.disk_size,
        architecture=image.architecture,
        config=config,
        profiles=image_profiles.names(view, project, image),
    )


def _fingerprint(view: View, project: str, request: CreateRequestSource, kind: str) -> str:
    """Select a local image by fingerprint, else by alias, else as the newest one with the requested properties."""
    if request.fingerprint:
        return request.fingerprint
    if request.alias:
        return image_db.find_alias(view, project, request.alias)[1].target
    if not request.properties:
        raise Invalid(_NO_IMAGE)
    wanted = request.properties.items()
    matching = [
        (image.created_at, fingerprint)
        for fingerprint, image in image_db.all_images(view, project)
        if wanted <= image.properties.items() and image.type == (kind or CONTAINER)
    ]
    if not matching:
        raise Invalid("No matching image could be found")
    return max(matching)[1]


def _source_member(view: View, project: str, request: CreateRequestSource) -> int:
    """Return the ID of the member that holds the source instance of a copy.

    Raises:
        Invalid: No source is named.
        NotFound: The source instance does not exist.
    """
    return db.owner(view, request.project or project, _instance_name(request))


def _instance_name(request: CreateRequestSource) -> str:
    if not request.source:
        raise Invalid(with_remedy("Must specify a source instance", "Set source.source"))
    return request.source.partition("/")[0]


def _copy_source(view: View, node: Node, project: str, request: CreateRequestSource) -> InstanceSource:
    id = db.find(view, project, _instance_name(request))
    owner = expand(view, id)
    _, is_snapshot, snapshot = request.source.partition("/")
    instance = snapshot_db.as_instance(view, id, snapshot_db.find(view, id, snapshot)[1]) if is_snapshot else owner
    if owner.record.member != node.member:
        return RemoteCopySource(id="" if is_snapshot else id, **_inherited(instance, request))
    if is_snapshot:
        return SnapshotSource(id=id, record=owner.record, snapshot=snapshot, **_inherited(instance, request))
    with_snapshots = not (request.container_only or request.instance_only)
    snapshots = tuple(snapshot for _, snapshot in snapshot_db.list_snapshots(view, id)) if with_snapshots else ()
    return CopySource(
        id=id,
        record=owner.record,
        snapshots=snapshots,
        with_snapshots=with_snapshots,
        allow_inconsistent=request.allow_inconsistent,
        **_inherited(instance, request),
    )


class _Inherited(TypedDict):
    type: str
    architecture: str
    config: dict[str, str]
    devices: dict[str, dict[str, str]]
    profiles: list[str]
    volume: dict[str, str]
    volume_description: str
    trigger: str
    resources: tuple[str, ...]
    disk_size: int


def _inherited(instance: Expanded, request: CreateRequestSource) -> _Inherited:
    return {
        "type": instance.type,
        "architecture": instance.record.architecture,
        "config": {key: value for key, value in instance.local.items() if _is_copied(key)},
        "devices": instance.record.devices,
        "profiles": instance.profiles,
        "volume": instance.record.volume,
        "volume_description": instance.record.volume_description,
        "trigger": "copy",
        "disk_size": vm_disks.disk_size(instance) if instance.type == VIRTUAL_MACHINE else 0,
        "resources": (request.source,),
    }


def _is_copied(key: str) -> bool:
    return not key.startswith("volatile.") or key in _COPIED_VOLATILE


def generate_name(is_taken: Callable[[str], bool]) -> str:
    """Generate an unused two-word instance name."""
    for _ in range(_ATTEMPTS):
        name = f"{secrets.choice(_ADJECTIVES.split())}-{secrets.choice(_ANIMALS.split())}"
        if not is_taken(name):
            return name
    raise NodeError(f"Couldn't generate a new unique name after {_ATTEMPTS} tries")


def new_id() -> str:
    """Generate the ID for a new instance."""
    return str(uuid.uuid4())
