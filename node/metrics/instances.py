"""Collect the metrics of this member's running instances."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

from lxdnode.drivers.linux import container_stats
from lxdnode.node.instances.driver.handle import InstanceHandle
from lxdnode.node.instances.running.runner import Runner
from lxdnode.node.instances.states import read_each
from lxdnode.node.metrics.exposition import Samples
from lxdnode.node.records.instances import HEALTHY, STARTING, UNHEALTHY
from lxdnode.node.records.projects import split_qualified

_DISK_METRICS = (
    "lxd_disk_read_bytes_total",
    "lxd_disk_reads_completed_total",
    "lxd_disk_written_bytes_total",
    "lxd_disk_writes_completed_total",
)
"""In the order of the fields of `DiskCounters`."""
_NETWORK_METRICS = tuple(f"lxd_network_{field}_total" for field in container_stats.InterfaceCounters._fields)


@dataclass(frozen=True)
class Reading:
    """The statistics of one running instance.

    It also has the instance's cluster-wide name (`PROJECT_NAME`), and the `source` of each disk device by mount point.
    """

    name: str
    type: str
    sources: Mapping[str, str]
    stats: container_stats.Stats


async def read_all(runner: Runner) -> tuple[list[Reading], int]:
    """Read this member's running instances. Return the readings, and how many instances could not be read."""
    handles = {id: handle for id, handle in runner.all().items() if handle.running.alive}
    readings = await read_each(handles, partial(_read, handles))
    unreadable = sum(id not in readings and handle.running.alive for id, handle in handles.items())
    return sorted(readings.values(), key=lambda reading: reading.name), unreadable


async def _read(handles: Mapping[str, InstanceHandle], id: str) -> Reading:
    handle = handles[id]
    disks = (device for device in handle.desired_devices.values() if device.get("type") == "disk")
    sources = {disk["path"]: disk.get("source", "") for disk in disks if disk.get("path")}
    stats = await handle.stats(sources)
    return Reading(handle.running.name, handle.type, sources, stats)


def add_health(samples: Samples, runner: Runner) -> None:
    """Add the results of the health checks, also of instances that hang and cannot be read."""
    for handle in runner.all().values():
        if handle.health:
            instance = (*split_qualified(handle.running.name), handle.type)
            for status in (STARTING, HEALTHY, UNHEALTHY):
                samples.add("lxd_node_instance_health", handle.health.status == status, *instance, status)


def add_samples(samples: Samples, readings: list[Reading]) -> None:
    """Add the samples of instances. This call blocks."""
    disk_names = container_stats.block_device_names()
    for reading in readings:
        stats, instance = reading.stats, (*split_qualified(reading.name), reading.type)
        samples.add("lxd_procs_total", stats.processes, *instance)
        if stats.effective_cpus is not None:
            samples.add("lxd_cpu_effective_total", stats.effective_cpus, *instance)
        if stats.oom_kills is not None:
            samples.add("lxd_memory_OOM_kills_total", stats.oom_kills, *instance)
        for cpu, time in stats.cpus.items():
            samples.add("lxd_cpu_seconds_total", time.user, *instance, str(cpu), "user")
            samples.add("lxd_cpu_seconds_total", time.system, *instance, str(cpu), "system")
        for figure, size in stats.memory.items():
            samples.add(f"lxd_memory_{figure}_bytes", size, *instance)
        for number, disk in stats.disks.items():
            for metric, value in zip(_DISK_METRICS, disk, strict=True):
                samples.add(metric, value, *instance, disk_names.get(number, number))
        for device, counters in stats.interfaces.items():
            for metric, value in zip(_NETWORK_METRICS, counters, strict=True):
                samples.add(metric, value, *instance, device)
        for path, file_system in stats.file_systems.items():
            labels = (*split_qualified(reading.name), reading.sources.get(path, ""), file_system.type, path)
            samples.add("lxd_filesystem_avail_bytes", file_system.available, *labels)
            samples.add("lxd_filesystem_free_bytes", file_system.free, *labels)
            samples.add("lxd_filesystem_size_bytes", file_system.size, *labels)
