"""The inputs of an instance's image templates."""

from lxdnode.drivers.config import is_true
from lxdnode.drivers.images import metadata
from lxdnode.node.records import ssh_keys
from lxdnode.node.records.instances import Expanded


def triggers(instance: Expanded) -> list[str]:
    """Return the events for which image templates are rendered at an instance's next start.

    These are `start` and any event in `volatile.apply_template`.
    """
    pending = instance.status.volatile.get("volatile.apply_template")
    return [*([pending] if pending else []), "start"]


def context(instance: Expanded) -> metadata.Context:
    """Return the variables that an instance's image templates can use. Call from a worker thread."""
    properties = {
        "name": instance.name,
        "type": instance.type,
        "architecture": instance.record.architecture,
        "privileged": str(is_true(instance.config.get("security.privileged"))).lower(),
        "ephemeral": str(instance.record.ephemeral).lower(),
    }
    return metadata.Context(properties, ssh_keys.merge(instance.config), instance.devices)
