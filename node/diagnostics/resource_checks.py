"""Diagnostic checks of this member's disks, storage pools and networks."""

from collections.abc import Iterator, Mapping
from pathlib import Path

import trio
from msgspec.structs import replace

from lxdnode.drivers.config import is_false
from lxdnode.drivers.hardware.sysfs import text
from lxdnode.drivers.network import firewall, firewall_compat, iptables_legacy
from lxdnode.drivers.network.network import Network as Bridge
from lxdnode.drivers.storage.base import Driver
from lxdnode.drivers.storage.registry import find as find_driver
from lxdnode.drivers.storage.usage import of_file_system
from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.failover_checks import unrecorded_diverged_data
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding, Skip
from lxdnode.node.failover.leftovers import true_orphans
from lxdnode.node.instances.intents import is_receiving
from lxdnode.node.projects import trash
from lxdnode.node.records.failover import suffix_of
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.projects import qualify, with_project
from lxdnode.node.records.storage import POOLS
from lxdnode.node.records.trash import TRASH
from lxdnode.node.storage.usage_monitor import WARN_THRESHOLD

_FULL = 0.99
_FORWARDING = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}


async def check_disk_space(context: Context) -> list[Finding]:
    """Check the free space and inodes of the file system that holds the database."""
    path = next(path for path in (context.directory, *context.directory.absolute().parents) if path.exists())
    remedy = "Delete unused images, backups or other files from that file system, or enlarge it"
    findings = [
        Finding(
            FindingType.DISK_SPACE_LOW,
            "high" if gauge.fraction >= _FULL else "moderate",
            f"The file system of {context.directory} has used {gauge.fraction:.0%} of its {gauge.resource}. When it is "
            "full, this member cannot store changes",
            remedy,
            gauge.resource,
        )
        for gauge in await of_file_system(path)
        if gauge.fraction >= WARN_THRESHOLD
    ]
    if context.daemon and context.daemon.node.log.status().disk_full:
        message = f"The file system of {context.directory} is too full for the database, so this member is read-only"
        findings.append(Finding(FindingType.DATABASE_DISK_FULL, "high", message, remedy))
    return findings


async def check_pools(context: Context) -> list[Finding]:
    """Check that the storage pools are available and have free space. Without a daemon, they need not be mounted."""
    findings: list[Finding] = []
    for _id, pool in context.view.all(POOLS):
        state, url = pool.member_state(context.member), f"/1.0/storage-pools/{pool.name}"
        failure = state.reason
        if state.state == "created":
            driver = find_driver(pool.driver)(context.directory, pool.name, pool.config_for(context.member))
            if driver.is_mounted:
                failure = await driver.describe_failure()
                findings += _with_contents(context, pool.name, await _pool_space(driver, url))
            elif context.daemon and context.daemon.node.ready.is_set() and pool.phase == "created":
                failure = failure or "it is not mounted"
        if failure:
            message = f'Storage pool "{pool.name}" is unavailable: {failure}'
            step = "Repair the pool's source and restart lxd-node"
            if failure == state.reason:
                step = "Correct the error in the message. lxd-node tries the pool again within a minute"
            remedy = f"{step}. Delete the pool only if its data is not needed"
            findings.append(Finding(FindingType.POOL_UNAVAILABLE, "high", message, remedy, pool.name, url))
    return findings


def _with_contents(context: Context, pool: str, findings: list[Finding]) -> list[Finding]:
    """Add to the findings about a nearly full pool what takes its space, as soon as that has been measured."""
    if not findings or context.daemon is None:
        return findings
    context.daemon.storage.contents.wakeup.set()
    if (contents := context.daemon.storage.contents.describe(pool)) is None:
        return findings
    return [replace(finding, message=f"{finding.message}. {contents}") for finding in findings]


async def _pool_space(driver: Driver, url: str) -> list[Finding]:
    return [
        Finding(
            FindingType.POOL_NEARLY_FULL,
            "high" if gauge.fraction >= _FULL else "moderate",
            f'Storage pool "{driver.pool}" has used {min(gauge.fraction, 1):.0%} of its {gauge.resource}',
            gauge.advice[:1].upper() + gauge.advice[1:],
            f"{driver.pool}: {gauge.resource}",
            url,
        )
        for gauge in await driver.gauges() + await driver.backing_file_gauges()
        if gauge.fraction >= WARN_THRESHOLD
    ]


async def check_orphans(context: Context) -> list[Finding]:
    """Check for volumes that have no database record."""
    daemon = context.require_daemon()
    if not daemon.node.ready.is_set():
        raise Skip("the daemon is starting")
    orphans = await true_orphans(daemon.node, daemon.storage.local_orphans)
    # A volume that is being renamed or received has no record yet.
    if orphans and (daemon.node.locks.is_any_object_held or is_receiving(daemon.node)):
        raise Skip("instances or volumes are being changed")
    by_pool: dict[str, list[str]] = {}
    for pool, volume in orphans:
        if not suffix_of(volume.name):
            by_pool.setdefault(pool, []).append(f"{pool}/{volume.path}")
    return [_orphans_of(pool, names) for pool, names in by_pool.items()] + unrecorded_diverged_data(orphans)


def _orphans_of(pool: str, names: list[str]) -> Finding:
    """Return one finding for all orphaned volumes of a pool: they usually have one cause, and need one look."""
    first = min(names)
    message = f"Volume {first} uses space on this member but is not in the database"
    adopt = shell_command("lxd-node adopt", first)
    forget = shell_command("lxd-node forget", first)
    remedy = f"Recover it with: {adopt}, or delete it with: {forget}"
    if len(names) > 1:
        message = f"{len(names)} volumes and snapshots, such as {first}, use space but are not in the database"
        remedy = (
            'On that member, "lxd-node adopt --dry-run" lists the volumes. Recover each with "lxd-node adopt", or '
            'delete it with "lxd-node forget"'
        )
    return Finding(FindingType.ORPHANED_VOLUME, "low", message, remedy, pool, f"/1.0/storage-pools/{pool}")


async def check_orphaned_images(context: Context) -> list[Finding]:
    """Check for image files that have no database record."""
    daemon = context.require_daemon()
    if not daemon.node.ready.is_set():
        raise Skip("the daemon is starting")
    remedy = "Add the image again with lxd-node image import, or delete the file"
    return [
        Finding(
            FindingType.ORPHANED_IMAGE, "low", f"Image file {path} uses space but is not in the database", remedy, path
        )
        for path in await daemon.images.orphan_paths()
    ]


async def check_trash(context: Context) -> list[Finding]:
    """Check that this member's trash entries have their data, and take no space that a pool needs."""
    view = context.view
    findings = []
    entries = [pair for pair in trash.on_member(view, context.member) if trash.is_restorable(view, pair[1])]
    for pool_id, pool in view.all(POOLS):
        driver = find_driver(pool.driver)(context.directory, pool.name, pool.config_for(context.member))
        if not (in_pool := [pair for pair in entries if pair[1].pool == pool_id]) or not driver.is_mounted:
            continue
        if await _pool_space(driver, ""):
            message = f'Storage pool "{pool.name}" is nearly full, and holds {len(in_pool)} of the entries of the trash'
            remedy = (
                "List the entries with: lxd-node trash list --all-projects, and free space with: lxd-node trash delete"
            )
            url = f"/1.0/storage-pools/{pool.name}"
            findings.append(Finding(FindingType.TRASH_TAKES_SPACE, "moderate", message, remedy, pool.name, url))
        existing = {*await driver.list_local_volumes(), *await driver.volumes()}
        now = context.daemon.node.store.view() if context.daemon else view  # A restore may have begun meanwhile.
        for id, entry in in_pool:
            volume = trash.volumes_of(view, id, entry)[-1]
            if volume not in existing and now.revision(TRASH, id) == view.revision(TRASH, id):
                project = trash.project_name(view, entry)
                message = (
                    f'The deleted {entry.type} "{entry.name}" cannot be restored: {driver.location(volume)} is gone'
                )
                command = shell_command("lxd-node trash delete", id, project=project)
                remedy = f"Put the volume back, or remove the entry from the trash with: {command}"
                findings.append(
                    Finding(FindingType.TRASH_ENTRY_WITHOUT_DATA, "low", message, remedy, id, trash.url(project, id))
                )
    return findings


async def check_networks(context: Context) -> list[Finding]:
    """Check that the managed networks are up, and that the host forwards their traffic."""
    findings, bridges = [], []
    for _id, network in context.view.all(NETWORKS):
        state = network.member_state(context.member)
        if state.reason:
            name = qualify(network.project, network.name)
            message = f'Network "{name}" is unavailable: {state.reason}'
            remedy = "Correct the error in the message, or change or delete the network"
            url = with_project(f"/1.0/networks/{network.name}", network.project)
            findings.append(Finding(FindingType.NETWORK_UNAVAILABLE, "high", message, remedy, name, url))
        elif state.state == "created" and network.type == "bridge":
            bridges.append(Bridge(context.directory, network.name, network.config_for(context.member)))
    rules = await firewall.read() if bridges else []
    return findings + await trio.to_thread.run_sync(
        lambda: [finding for each in bridges for finding in _bridge_blockers(each, rules)]
    )


def _bridge_blockers(bridge: Bridge, rules: firewall.Ruleset) -> Iterator[Finding]:
    config = bridge.effective_config
    return blockers(bridge.name, f"/1.0/networks/{bridge.name}", bridge.name, config, config, rules)


def blockers(
    name: str, url: str, interface: str, config: Mapping[str, str], needs: firewall.Needs, rules: firewall.Ruleset
) -> Iterator[Finding]:
    """Yield a finding for each setting of the host that blocks the traffic of a network with a host `interface`."""

    def blocked(culprit: str, remedy: str) -> Finding:
        message = f'Traffic of network "{name}" is blocked by {culprit}'
        return Finding(FindingType.NETWORK_TRAFFIC_BLOCKED, "high", message, remedy, f"{interface}: {culprit}", url)

    if not Path("/sys/class/net", interface).exists():  # The network is stopped, and starting it opens what it can.
        return
    for table, command in firewall_compat.blocking_tables(rules, interface, needs).items():
        yield blocked(f'nftables table "{table}"', f"Start lxd-node if it is stopped, or else: {command}")
    if command := iptables_legacy.suggested_commands(interface, needs):
        yield blocked("iptables-legacy rules, such as Docker's", f"Run: {command}")
    for version in firewall.ip_versions(config):
        sysctl = _FORWARDING[version]
        is_off = text(Path("/proc/sys", *sysctl.split("."))) == "0"
        if is_off and not is_false(config.get(f"ipv{version}.routing")):
            yield blocked(f"{sysctl}=0", f"Run: sysctl -w {sysctl}=1, and remove the setting from /etc/sysctl.d")
