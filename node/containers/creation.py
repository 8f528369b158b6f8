"""Resolve a container creation request into a target member, a source and a configuration.

This module validates the request with LXD's error messages and works out what the container inherits from its source.
It does not create the container or forward the request.
"""

import secrets
import uuid
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol, TypedDict

from lxdnode.drivers.images.architectures import canonical
from lxdnode.node.containers import configuration, rules, sizes, volatile
from lxdnode.node.containers.lifecycle import Lifecycle
from lxdnode.node.containers.records import CONTAINERS, KIND, SNAPSHOTS, Expanded, expand
from lxdnode.node.containers.snapshots import rules as snapshot_rules
from lxdnode.node.containers.source import Copy, Image, Origin, OtherMember, RemoteImage, SnapshotCopy
from lxdnode.node.errors import Invalid, NodeError, NotImplementedHere
from lxdnode.node.images import rules as image_rules
from lxdnode.node.images.downloads import Downloads
from lxdnode.node.images.records import IMAGES, Remote
from lxdnode.node.members import rules as member_rules
from lxdnode.node.node import Node
from lxdnode.node.operations.cancellation import interruptible
from lxdnode.node.operations.operations import Operation
from lxdnode.node.store.documents import View

_NO_IMAGE = "Must specify one of alias, fingerprint or properties for init from image"
_COPIED_VOLATILE = ("volatile.base_image", "volatile.last_state.idmap")
_ATTEMPTS = 100
_FIRST = """
able amber apt bold brave brief bright brisk calm clear clever cosmic crisp daring deep eager early easy equal
even fair fast fine firm fit fond free fresh full gentle glad golden grand great happy hardy honest humble
ideal just keen kind large light lively loyal lucid lucky mellow merry mighty modest neat new nice noble open
patient plain polite prime proper proud pure quick quiet rapid ready rich robust safe sharp simple smart
smooth snug sound steady still strong sturdy sunny super sure swift tidy trim true upbeat valid vital vivid
warm whole wise witty young
"""
_SECOND = """
ant badger bat bear beaver bee bison boar buck camel carp cat cheetah civet clam cobra cod condor coral cow
crab crane cricket crow deer dingo dog dolphin donkey dove dragon duck eagle eel egret elk emu falcon ferret
finch fish fox frog gecko gibbon goat goose gopher grouse gull hare hawk hen heron hippo horse hound husky
ibex ibis jackal jaguar jay kite kiwi koala lark lemur leopard lion lizard llama lynx magpie marlin marmot
mink mole moose moth mouse mule newt otter owl ox panda parrot pig pike pony puma quail rabbit ram rat raven
robin seal shark sheep shrew skunk sloth snail snipe sparrow squid stag stork swan tapir tiger toad trout tuna
turtle viper walrus wasp weasel whale wolf wombat worm wren yak zebra
"""


class AskedSource(Protocol):
    """The `source` field of a container creation request."""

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
    container_only: bool
    instance_only: bool
    base_image: str


class Asked(Protocol):
    """A container creation request.

    Attributes:
        instance_type: Size preset, such as `c2-m4`.
        profiles: Profile names, or None for the default.
    """

    name: str
    architecture: str
    config: dict[str, str]
    devices: dict[str, dict[str, str]]
    ephemeral: bool
    profiles: list[str] | None
    stateful: bool
    description: str
    instance_type: str

    @property
    def source(self) -> AskedSource:
        """Source from which the container is created."""


def member_for(view: View, node: Node, asked: Asked, target: str, forwarded: bool) -> int:
    """Return the ID of the member that should create the container.

    A copy is created on its source's member unless `target` is given.

    Raises:
        NodeError: The container cannot be created on any member.
    """
    configuration.refuse_snapshot(asked.name)
    configuration.check_any_pool(view)
    if asked.source.type == "copy" and not target and not forwarded:
        return _holder(view, asked.source)
    return choose_member(view, node, target, forwarded)


def choose_member(view: View, node: Node, target: str, forwarded: bool) -> int:
    """Return the ID of the member on which to place a new container.

    This is `target` if given, or this member if the request was forwarded to it. Otherwise it is the member with the
    fewest containers and snapshots, including pending ones. Currently reachable members are preferred over those that
    merely count as online.

    Raises:
        NodeError: The target member does not exist.
    """
    if target:
        return member_rules.targeted(view, target)
    if forwarded:
        return node.member
    online = {member.number for member in node.members.online()} or {node.member}
    able = online & node.members.reachable() or online
    if len(able) == 1:
        return min(able)
    held = Counter(container.member for _, container in view.all(CONTAINERS))
    for id in view.state.groups(SNAPSHOTS.name):
        if container := view.get(CONTAINERS, id):
            held[container.member] += len(view.documents(SNAPSHOTS.name, id))
    return min(able, key=lambda number: (held[number], number))


def decide(view: View, node: Node, asked: Asked) -> tuple[rules.Wanted, Origin]:
    """Resolve a creation request into the new container's specification and its source.

    Raises:
        NodeError: The request is invalid. Messages match LXD's.
    """
    _check_state(asked)
    origin = _find_origin(view, node, asked.source)
    size = sizes.limits(asked.instance_type) if asked.instance_type else {}
    wanted = rules.Wanted(
        name=asked.name or draw_name(lambda name: view.find(KIND, name) is not None),
        architecture=origin.architecture or _architecture(asked.architecture),
        description=asked.description,
        ephemeral=asked.ephemeral,
        config=origin.config | size | volatile.of_client(asked.config),
        devices=origin.devices | asked.devices,
        profiles=origin.profiles if asked.profiles is None else asked.profiles,
        volume=origin.volume,
        trigger=origin.trigger,
        was=(asked.config, asked.devices) if asked.source.type == "migration" else (origin.config, origin.devices),
    )
    return wanted, origin


async def create(
    node: Node,
    containers: Lifecycle,
    downloads: Downloads,
    wanted: rules.Wanted,
    origin: Origin,
    operation: Operation,
    author: str,
) -> str:
    """Create a container, first downloading its image if necessary, and return its ID."""
    if isinstance(origin, RemoteImage):
        with interruptible():
            report = operation.progress("download_progress")
            fingerprint = await downloads.for_container(origin.source, author, report, secret=origin.secret)
        origin = _image(node.store.view(), fingerprint)
        wanted = replace(wanted, architecture=origin.architecture, config={**origin.config, **wanted.config})
    id = new_id()
    await containers.create(id, wanted, origin, operation.id, author)
    return id


def _check_state(asked: Asked) -> None:
    """Raise Invalid if a stateful copy would have a different name than its source."""
    copied = asked.source.source
    if asked.source.type == "copy" and asked.stateful and asked.name != copied.partition("/")[0]:
        raise Invalid(
            f'Copying stateful containers requires that source "{copied}" and target "{asked.name}" name be identical'
        )


def _architecture(name: str) -> str:
    try:
        return canonical(name) if name else ""
    except ValueError as error:
        raise NodeError(str(error)) from None


def _find_origin(view: View, node: Node, asked: AskedSource) -> Origin:
    """Resolve the `source` field of a creation request.

    Raises:
        Invalid: The source is malformed.
        NotFound: The source image or container does not exist.
        NotImplementedHere: The migration mode is not supported.
    """
    if asked.type == "none":
        return Origin()
    if asked.type == "image":
        return _named_image(view, asked)
    if asked.type == "copy":
        return _of_container(view, node, asked)
    if asked.type == "migration":
        if asked.mode not in ("pull", "push"):
            raise NotImplementedHere(f"Mode '{asked.mode}' not implemented")
        base = {"volatile.base_image": asked.base_image} if asked.base_image else {}
        return Origin(config=base, trigger="")
    raise Invalid(f"unknown source type {asked.type}")


def _named_image(view: View, asked: AskedSource) -> Origin:
    """Resolve an image source to a local or remote image."""
    if not asked.server:
        return _image(view, _fingerprint(view, asked))
    if not (asked.fingerprint or asked.alias):
        raise Invalid("Property match is only supported for local images" if asked.properties else _NO_IMAGE)
    return RemoteImage(source=Remote.of(asked), secret=asked.secret)


def _image(view: View, fingerprint: str) -> Image:
    """Return the container source for a local image, given a fingerprint prefix.

    Raises:
        NotFound: No image matches.
    """
    fingerprint, image = image_rules.find(view, fingerprint)
    config = {f"image.{key}": value for key, value in image.properties.items() if key}
    config |= {"volatile.base_image": fingerprint}
    return Image(fingerprint=fingerprint, architecture=image.architecture, config=config)


def _fingerprint(view: View, asked: AskedSource) -> str:
    """Select a local image by fingerprint, else by alias, else as the newest one with the requested properties."""
    if asked.fingerprint:
        return asked.fingerprint
    if asked.alias:
        return image_rules.find_alias(view, asked.alias)[1].target
    if not asked.properties:
        raise Invalid(_NO_IMAGE)
    wanted = asked.properties.items()
    matching = [
        (image.created_at, fingerprint)
        for fingerprint, image in view.all(IMAGES)
        if image.phase == "created" and wanted <= image.properties.items()
    ]
    if not matching:
        raise Invalid("No matching image could be found")
    return max(matching)[1]


def _holder(view: View, asked: AskedSource) -> int:
    """Return the ID of the member that holds the source container of a copy.

    Raises:
        Invalid: No source is named.
        NotFound: The source container does not exist.
    """
    return rules.owner(view, _container_name(asked))


def _container_name(asked: AskedSource) -> str:
    if not asked.source:
        raise Invalid("must specify a source container")
    return asked.source.partition("/")[0]


def _of_container(view: View, node: Node, asked: AskedSource) -> Origin:
    id = rules.find(view, _container_name(asked))
    owner = expand(view, id)
    _, is_snapshot, snapshot = asked.source.partition("/")
    found = snapshot_rules.as_container(view, id, snapshot_rules.find(view, id, snapshot)[1]) if is_snapshot else owner
    if owner.container.member != node.member:
        return OtherMember(**_inherited(found, asked))
    if is_snapshot:
        return SnapshotCopy(id=id, container=owner.container, snapshot=snapshot, **_inherited(found, asked))
    snapshots = (
        () if asked.container_only or asked.instance_only else tuple(one for _, one in snapshot_rules.all_of(view, id))
    )
    return Copy(id=id, container=owner.container, snapshots=snapshots, **_inherited(found, asked))


class _Inherited(TypedDict):
    architecture: str
    config: dict[str, str]
    devices: dict[str, dict[str, str]]
    profiles: list[str]
    volume: dict[str, str]
    trigger: str
    resources: tuple[str, ...]


def _inherited(found: Expanded, asked: AskedSource) -> _Inherited:
    return {
        "architecture": found.container.architecture,
        "config": {key: value for key, value in found.local.items() if _is_copied(key)},
        "devices": found.container.devices,
        "profiles": found.profiles,
        "volume": found.container.volume,
        "trigger": "copy",
        "resources": (asked.source,),
    }


def _is_copied(key: str) -> bool:
    return not key.startswith("volatile.") or key in _COPIED_VOLATILE


def draw_name(is_taken: Callable[[str], bool]) -> str:
    """Generate an unused two-word container name."""
    for _ in range(_ATTEMPTS):
        name = f"{secrets.choice(_FIRST.split())}-{secrets.choice(_SECOND.split())}"
        if not is_taken(name):
            return name
    raise NodeError(f"couldn't generate a new unique name after {_ATTEMPTS} tries")


def new_id() -> str:
    """Generate the ID for a new container."""
    return str(uuid.uuid4())
