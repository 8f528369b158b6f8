"""Handlers of the REST API, with one module per URL subtree. New modules must be added to `MODULES`."""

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
    """Return all API routes. Container routes are also served under /1.0/instances, which newer clients require."""
    own = [one for module in MODULES for one in declared(module)]
    return own + [replace(one, path=one.path.replace(CONTAINERS, INSTANCES)) for one in own if CONTAINERS in one.path]
