"""The routes of the API, a module per URL subtree: the owner of a noun adds its module here."""

from dataclasses import replace

from lxdnode.api.request import CONTAINERS, INSTANCES
from lxdnode.api.route import Route, declared
from lxdnode.api.routes import (
    aliases,
    backups,
    certificates,
    cluster,
    commands,
    console,
    containers,
    events,
    files,
    history,
    images,
    internal,
    metadata,
    moves,
    networks,
    operations,
    profiles,
    recovery,
    server,
    snapshots,
    storage,
    unknown,
    volume_snapshots,
    volumes,
)

MODULES = (
    server,
    certificates,
    profiles,
    containers,
    snapshots,
    metadata,
    backups,
    commands,
    console,
    files,
    images,
    aliases,
    networks,
    storage,
    volume_snapshots,
    volumes,
    cluster,
    internal,
    moves,
    recovery,
    unknown,
    operations,
    events,
    history,
)


def declarations() -> list[Route]:
    """The routes of all modules. Those of containers have two paths: newer clients know /1.0/instances alone."""
    own = [one for module in MODULES for one in declared(module)]
    return own + [replace(one, path=one.path.replace(CONTAINERS, INSTANCES)) for one in own if CONTAINERS in one.path]
