"""Make the copy of a whole stack harmless: it shares nothing with the live stack that either could write to.

The copy gets overlays of its own, with the same subnets. On those, its services keep their names and addresses, so
they find each other just as their files say, and cannot find the live services. Every other way out is closed.
Rejected: leaving a NIC on a shared network, where a name or an address in the copy's files leads to the live database.

The rules for disks (`harmless_disks`) also apply to the copy of a single instance.
"""

import hashlib
import re
from collections.abc import Collection, Mapping
from dataclasses import replace

from lxdnode.drivers.config import is_true, split_list
from lxdnode.drivers.devices.disk import attaches_volume, volume_name
from lxdnode.drivers.network import dns_aliases
from lxdnode.node.instances.config import identity
from lxdnode.node.instances.db import InstanceSpec
from lxdnode.node.offsite_backups.manifest import SavedInstance, SavedNetwork
from lxdnode.node.records.instance_keys import STACK
from lxdnode.node.records.instances import Devices


def renamed(name: str, stack: str, new: str) -> str:
    """Return the name of an instance, a volume or a further stack in the copy `new` of `stack`.

    In the copy `trial` of `shop`, `shop-db` becomes `trial-db`, `shop_rows` `trial_rows`, and `cache` `trial-cache`.
    """
    if stack == new:
        return name
    return new + name.removeprefix(stack) if re.match(f"{re.escape(stack)}([-_]|$)", name) else f"{new}-{name}"


def network_for(saved: SavedNetwork, stack: str, new: str) -> SavedNetwork:
    """Return the overlay that takes the place of a saved overlay when `stack` is restored as a copy named `new`.

    The name of the new overlay has at most 15 characters.
    """
    if stack == new:
        return saved
    digest = hashlib.sha256(f"{new}/{saved.name}".encode()).hexdigest()[:6]
    config = saved.config | {STACK: renamed(saved.config[STACK], stack, new)}
    return SavedNetwork(f"{new[:8]}-{digest}", saved.description, config)


def harmless_disks(
    devices: Devices, saved: Devices, writable: Collection[tuple[str, str]], *, is_in_stack: bool
) -> tuple[Devices, list[str]]:
    """Return the disks that a restored copy must override to keep off live data, and a warning for each change.

    A volume that a profile has gained since the backup is left out. Rejected: attaching that volume read-only, which
    would tie the copy to the original in every move and failover.

    Args:
        devices: The copy's devices together with those that its profiles have now. `saved` has those of the backup.
        writable: The volumes to which the copy may write, as (pool name, volume name).
        is_in_stack: The original belongs to a stack, so the copy gets the paths of the host read-only.
    """
    changed: Devices = {}
    warnings = []
    for name, present in devices.items():
        device = present
        original = saved.get(name, {})
        is_gained = attaches_volume(device) and device != original and not is_true(device.get("readonly"))
        if is_gained and (device["pool"], volume_name(device)) not in writable:
            warnings.append(
                f"Volume {device['pool']}/{volume_name(device)} is left out, because a profile has attached it since "
                "the backup, and the copy must not write to it"
            )
            device = original if original.get("type") == "disk" else {"type": "none"}
        if is_in_stack and device["type"] == "disk" and (harmless := identity.isolated_device(device)) != device:
            warnings.append(f"{device['source']} is mounted read-only, because the original writes to it")
            device = harmless
        if device != present:
            changed[name] = device
    return changed, warnings


def isolated(
    spec: InstanceSpec,
    devices: Mapping[str, Mapping[str, str]],
    saved: SavedInstance,
    stack: str,
    networks: Mapping[str, str],
) -> tuple[InstanceSpec, list[str]]:
    """Return the specification of an instance in the copy of a stack, and a warning for each thing that it loses.

    Args:
        spec: The instance as a single copy, which has nothing that identifies the original, and no disk through which
            it could write to the original's data.
        devices: Its devices together with those of its profiles.
        stack: The name of its new stack, or "".
        networks: The names of the copy's overlays, by the names of the saved ones.
    """
    config = {**spec.config, **({STACK: stack} if stack else {})}
    own = dict(spec.devices)
    addresses = {}
    warnings = []
    for name, device in devices.items():
        original = saved.expanded_devices.get(name, {})
        harmless = identity.isolated_device(device)
        if original.get("type") == "nic" and original.get("network") in networks:
            own[name] = _with_alias(original, saved.own.name, spec.name) | {"network": networks[original["network"]]}
            addresses[name] = saved.own.overlay_addresses.get(name, [])
            key = f"volatile.{name}.hwaddr"  # An IPv6 address follows from it.
            config |= {key: saved.own.config[key]} if key in saved.own.config else {}
        elif harmless["type"] != device["type"]:
            own[name] = harmless
            what = f"on {device['network']}" if "network" in device else device.get("listen") or device["type"]
            warnings.append(f'The device "{name}" ({what}) is left out, so that the copy cannot disturb the original')
    return replace(spec, config=config, devices=own, overlay_addresses=addresses), warnings


def _with_alias(nic: Mapping[str, str], name: str, new_name: str) -> dict[str, str]:
    """Return a NIC that also has the name of the original instance, if it can have aliases at all."""
    aliases = split_list(nic.get(dns_aliases.KEY, ""))
    if not aliases or name in (*aliases, new_name):
        return dict(nic)
    return {**nic, dns_aliases.KEY: ",".join([*aliases, name.lower()])}
