"""Handlers of the REST API, with one blueprint per resource. New blueprints must be added to `BLUEPRINTS`."""

from lxdnode.api.route import Route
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
    monitoring,
    networks,
    operations,
    profiles,
    projects,
    server,
    storage_pools,
    storage_volume_snapshots,
    storage_volumes,
    warnings,
)

BLUEPRINTS = (
    server.blueprint,
    monitoring.blueprint,
    certificates.blueprint,
    projects.blueprint,
    profiles.blueprint,
    instances.blueprint,
    instance_snapshots.blueprint,
    instance_metadata.blueprint,
    instance_backups.blueprint,
    instance_exec.blueprint,
    instance_console.blueprint,
    instance_files.blueprint,
    images.blueprint,
    image_aliases.blueprint,
    networks.blueprint,
    storage_pools.blueprint,
    storage_volume_snapshots.blueprint,
    storage_volumes.blueprint,
    cluster.blueprint,
    warnings.blueprint,
    internal.blueprint,
    internal_moves.blueprint,
    internal_recovery.blueprint,
    internal_orphans.blueprint,
    operations.blueprint,
    events.blueprint,
    internal_history.blueprint,
)


def declarations() -> list[Route]:
    """Return all API routes, including the /1.0/containers aliases."""
    return [route for blueprint in BLUEPRINTS for route in blueprint.routes.values()]
