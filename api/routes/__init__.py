"""Handlers of the REST API, with one module per URL subtree. New modules must be added to `MODULES`."""

from dataclasses import replace

from lxdnode.api.request import CONTAINERS, INSTANCES
from lxdnode.api.route import Route, declared
from lxdnode.api.routes import (
    certificates,
    cluster,
    events,
    image_aliases,
    images,
    instance_backups,
    instance_console,
    instance_exec,
    instance_files,
    instance_metadata,
    instance_snapshots,
    instances,
    internal,
    internal_history,
    internal_moves,
    internal_orphans,
    internal_recovery,
    networks,
    operations,
    profiles,
    server,
    storage_pools,
    storage_volume_snapshots,
    storage_volumes,
)

MODULES = (
    server,
    certificates,
    profiles,
    instances,
    instance_snapshots,
    instance_metadata,
    instance_backups,
    instance_exec,
    instance_console,
    instance_files,
    images,
    image_aliases,
    networks,
    storage_pools,
    storage_volume_snapshots,
    storage_volumes,
    cluster,
    internal,
    internal_moves,
    internal_recovery,
    internal_orphans,
    operations,
    events,
    internal_history,
)


def declarations() -> list[Route]:
    """Return all API routes. Container routes are also served under /1.0/instances, which newer clients require."""
    own = [one for module in MODULES for one in declared(module)]
    return own + [replace(one, path=one.path.replace(CONTAINERS, INSTANCES)) for one in own if CONTAINERS in one.path]
