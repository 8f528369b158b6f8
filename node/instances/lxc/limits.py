"""Apply cgroup limits to running containers, and balance CPUs across them.

The limits cover CPU, memory, disk I/O, process count and priorities.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from weakref import WeakKeyDictionary

import structlog
import trio

from lxdnode.drivers.devices import source_path
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux import limits
from lxdnode.drivers.linux.cgroup import Layout, Setting
from lxdnode.drivers.linux.disks import disks_of
from lxdnode.drivers.linux.limits import Rates, parse_rates
from lxdnode.drivers.storage.base import Driver
from lxdnode.node.instances.lxc.handle import ContainerHandle
from lxdnode.node.records.instance_keys import parse_allowance
from lxdnode.node.records.projects import split_qualified
from lxdnode.node.storage.manager import Storage

logger = structlog.get_logger(__name__)
Devices = Mapping[str, Mapping[str, str]]


class CgroupLimits:
    """Manages the cgroup limits of this member's containers.

    Args:
        live: Running containers by ID.
        pools: Directory in which the storage pools are mounted.
    """

    def __init__(self, storage: Storage, layout: Layout, live: Mapping[str, ContainerHandle], pools: Path) -> None:
        self._pools = pools
        self._storage = storage
        self._layout = layout
        self._live = live
        self._is_rebalance_due = False
        self._unconfined = WeakKeyDictionary[ContainerHandle, Collection[int]]()
        """The containers that were found to have all available CPUs, with those CPUs."""

    def start_settings(
        self, project: str, config: Mapping[str, str], devices: Devices, rootfs: Path, cpus: str
    ) -> list[Setting]:
        """Return the cgroup settings for a container start, omitting kernel defaults. May raise DriverError."""
        rates = self._rates(project, devices, rootfs)
        defaults = [*settings({}, self._layout), *limits.disk_rates(self._layout, dict.fromkeys(rates, ()))]
        wanted = [*settings(config, self._layout), *limits.disk_rates(self._layout, rates)]
        chosen = limits.cpus(cpus) if cpus else []
        # Always set the process limit: the kernel's default is unlimited, and ours is not.
        return [
            *chosen,
            *(controller for controller in wanted if controller not in defaults or controller.controller == "pids"),
        ]

    def apply(self, live: ContainerHandle, config: Mapping[str, str], devices: Devices, rootfs: Path) -> None:
        """Apply a new configuration's limits to a running container. On DriverError, the old limits are restored."""
        old, new = settings(live.applied, self._layout), settings(config, self._layout)
        project = split_qualified(live.running.name)[0]
        before = self._rates(project, live.desired_devices, rootfs)
        after = self._rates(project, devices, rootfs)
        devices_of_either = before.keys() | after.keys()
        old += limits.disk_rates(self._layout, {device: before.get(device, []) for device in devices_of_either})
        new += limits.disk_rates(self._layout, {device: after.get(device, []) for device in devices_of_either})
        # Write all files of a controller, because order matters: the memory limit cannot exceed the memory+swap limit.
        changed = {setting.controller for setting in set(old) ^ set(new)}
        try:
            live.running.groups.write(setting for setting in new if setting.controller in changed)
        except DriverError:
            live.running.groups.write(setting for setting in old if setting.controller in changed)
            raise

    def reapply(self, live: ContainerHandle, rootfs: Path) -> None:
        """Rewrite a container's limits after a CRIU restore, which reinstates those from the time of the checkpoint.

        Raises:
            DriverError: A limit could not be written.
        """
        project = split_qualified(live.running.name)[0]
        groups, rates = live.running.groups, self._rates(project, live.desired_devices, rootfs)
        wanted = [*settings(live.applied, self._layout), *limits.disk_rates(self._layout, rates)]
        groups.write(
            controller for controller in wanted if groups.read(controller.controller, controller.file) is not None
        )

    def _rates(self, project: str, devices: Devices, rootfs: Path) -> dict[str, list[Rates]]:
        """Return the I/O rate limits of a container's disk devices, grouped by host block device."""
        by_device: dict[str, list[Rates]] = {}
        for entry in _disks(devices).values():
            rates = parse_rates(*(entry.get(f"limits.{direction}", "") for direction in ("read", "write", "max")))
            if rates == Rates() or not entry.get("path"):  # A profile's drive is for virtual machines.
                continue
            if is_root(entry):
                source = rootfs
            elif entry.get("pool"):
                _volume, source = self._storage.volumes.find_for_disk(project, entry)
            else:
                source = source_path.volume_of(Path(entry["source"]), self._pools)
            if source.exists():
                for disk in disks_of(source):
                    by_device.setdefault(disk, []).append(rates)
        return by_device

    def balance(self, starting: Mapping[str, str]) -> dict[str, str]:
        """Compute the cpuset of every container, by ID. Return {} if no container has or needs a restriction.

        Args:
            starting: `limits.cpu` of the containers that are about to start, by ID.
        """
        wanted = {id: live.applied.get("limits.cpu", "") for id, live in self._live.items()} | dict(starting)
        available = limits.usable_cpus(self._layout)
        if not any(wanted.values()) and not any(self._is_confined(live, available) for live in self._live.values()):
            return {}
        return {id: limits.render_cpus(chosen) for id, chosen in limits.balance_cpus(wanted, available).items()}

    async def rebalance_soon(self) -> None:
        """Rebalance CPUs once for all containers that exit in the same iteration of the event loop.

        A pass can write a file per running container, so one pass per exit would stall the loop when hundreds stop at
        once.
        """
        if self._is_rebalance_due:
            return
        self._is_rebalance_due = True
        await trio.lowlevel.cancel_shielded_checkpoint()
        self._is_rebalance_due = False
        self.write_cpus(self.balance({}))

    def _is_confined(self, live: ContainerHandle, available: Collection[int]) -> bool:
        """Return whether a container lacks some CPUs. Its cgroup is read once, not on each start or stop of another."""
        if self._unconfined.get(live) == available:
            return False
        cpuset = live.running.groups.read("cpuset", "cpuset.cpus")
        if cpuset and limits.parse_cpus(cpuset) != available:
            return True
        if not live.running.groups.is_pinning:
            self._unconfined[live] = available
        return False

    def write_cpus(self, chosen: Mapping[str, str]) -> None:
        """Write the cpusets of running containers. Failures are only logged, since a container may be exiting."""
        for id, cpus in chosen.items():
            if live := self._live.get(id):
                self._unconfined.pop(live, None)
                try:
                    live.running.groups.write(limits.cpus(cpus))
                except DriverError as error:
                    if live.running.alive:
                        logger.warning(
                            "failed to rebalance container CPUs", instance=live.running.name, error=str(error)
                        )


def _disks(devices: Devices) -> dict[str, Mapping[str, str]]:
    return {name: entry for name, entry in devices.items() if entry.get("type") == "disk"}


def ignored_limits(config: Mapping[str, str], devices: Devices, layout: Layout) -> dict[str, str]:
    """Return the `limits.*` keys of a container that this host's cgroups cannot apply, each with the cause."""
    block = "blkio" if layout.version("blkio") == 1 else "io"
    controllers = {
        "limits.cpu": "cpuset",
        "limits.cpu.allowance": "cpu",
        "limits.cpu.priority": "cpu",
        "limits.disk.priority": block,
        "limits.memory": "memory",
        "limits.memory.swap": "memory",
        "limits.network.priority": "net_prio",
        "limits.processes": "pids",
    }
    wanted = {key: controller for key, controller in controllers.items() if config.get(key)}
    wanted |= {key: block for disk in _disks(devices).values() for key in disk if key.startswith("limits.")}
    ignored = {key: f"no {name} cgroup controller" for key, name in wanted.items() if layout.version(name) is None}
    if config.get("limits.disk.priority") and not limits.disk_weight(layout, ""):
        ignored["limits.disk.priority"] = "the I/O scheduler does not support weights"
    if config.get("limits.memory.swap.priority") and layout.version("memory") != 1:
        ignored["limits.memory.swap.priority"] = "per-cgroup swappiness requires cgroup v1"
    for page in limits.HUGE_PAGE_SIZES:
        if config.get(f"limits.hugepages.{page}") and not limits.huge_pages(layout, page, ""):
            ignored[f"limits.hugepages.{page}"] = "no hugetlb cgroup controller, or no pages of this size"
    return ignored


def ignored_rates(devices: Devices, driver_of: Callable[[str], Driver]) -> dict[str, str]:
    """Return the I/O limits of a container's disks that have no effect on ZFS, each with the cause."""
    ignored = {}
    for disk in _disks(devices).values():
        for key in ("limits.read", "limits.write", "limits.max"):
            if not (disk.get(key) and disk.get("pool")) or (driver := driver_of(disk["pool"])).name != "zfs":
                continue
            if driver.is_loop_backed:
                ignored[key] = "ZFS accesses a loop file outside the container's cgroup"
            elif key != "limits.read":
                ignored[key] = "ZFS writes outside the container's cgroup, so only reads can be limited"
    return ignored


def settings(config: Mapping[str, str], layout: Layout) -> list[Setting]:
    """Return the cgroup settings for all live-updatable limits, using the kernel's defaults for unset keys."""
    allowance = config.get("limits.cpu.allowance", "")
    return [
        *limits.cpu_time(
            layout, parse_allowance(allowance) if allowance else None, config.get("limits.cpu.priority", "")
        ),
        *limits.memory(
            layout,
            limits.memory_size(config.get("limits.memory", "")),
            config.get("limits.memory.enforce") == "soft",
            config.get("limits.memory.swap", ""),
            config.get("limits.memory.swap.priority", ""),
            limits.swappiness(),
        ),
        *limits.processes(config.get("limits.processes", "")),
        *(
            setting
            for page in limits.HUGE_PAGE_SIZES
            for setting in limits.huge_pages(layout, page, config.get(f"limits.hugepages.{page}", ""))
        ),
        *limits.disk_weight(layout, config.get("limits.disk.priority", "")),
        *limits.network_priority(layout, config.get("limits.network.priority", "")),
    ]
