"""Preflight checks of an instance's configuration against this host. They change nothing."""

from lxdnode.drivers.cpu_work import compute
from lxdnode.node.errors import Invalid
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.config import unsupported_keys
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.records import ssh_keys
from lxdnode.node.records.instances import Expanded, expand
from lxdnode.node.state import Node
from lxdnode.node.storage import disks


async def check_next_start(node: Node, runner: Runner, id: str) -> None:
    """Validate the settings that take effect only at an instance's next start.

    These are its ID map, `raw.lxc`, its SSH keys and, while it is stopped, its AppArmor profile.

    Raises:
        NodeError: The ID map or `raw.lxc` is invalid.
        DriverError: The AppArmor profile is invalid, or the cloud-init data cannot take the SSH keys.
    """
    instance = expand(node.store.view(), id)
    await node.store.evaluate(lambda tx: instance_db.fill_volatile(tx, id, runner.host))  # For validation only.
    await runner.driver(instance.type).check_next_start(instance)
    if ssh_keys.configured(instance.config):
        await compute(ssh_keys.merge, instance.config, queue=f"cloud-init data of {instance.project}")


def check_restart(node: Node, runner: Runner, instance: Expanded) -> None:
    """Check that an instance could start again, before an operation stops it.

    A running instance can have faults that show only at its next start.

    Args:
        instance: The instance with the configuration with which it is going to start.

    Raises:
        NodeError: A volume is missing, an address is in use, or a setting is no longer allowed.
        DriverError: This host cannot run the instance.
    """
    runner.addresses.check_start(instance)
    unsupported_keys.check_restrictions(instance)
    runner.driver(instance.type).check_host(instance)
    view = node.store.view()
    for disk in disks.of_instance(view, instance):
        if not disk.volume:
            raise Invalid(
                f'Instance "{instance.name}" was not stopped, because it could not start again with its disk '
                f'"{disk.device}": {disks.not_found(view, disk)}'
            )


def check_new_disks(node: Node, id: str, old: Expanded | None = None) -> None:
    """Raise NodeError if a disk that was added to an instance refers to a volume that is not available.

    `old` is the instance before the change. Without it, all disks are checked.

    Call this once the devices are committed. From then on, their volumes cannot be deleted.
    """
    view = node.store.view()
    before = disks.of_instance(view, old) if old else []
    disks.check_attachable(view, node.locks, disks.added(before, disks.of_instance(view, expand(view, id))))
