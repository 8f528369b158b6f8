"""Measure a virtual machine from the host, which needs no agent. The synchronous functions block."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

import psutil

from lxdnode.drivers.device_parts import Nic
from lxdnode.drivers.linux.container_stats import CpuTime, DiskCounters, InterfaceCounters, Stats
from lxdnode.drivers.linux.netlink import Interface
from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.linux.usage import Usage, read_interfaces
from lxdnode.drivers.qemu.hardware import device_id
from lxdnode.drivers.qemu.qmp import Monitor


def read_usage(qemu: Process, nics: Mapping[str, Nic]) -> Usage:
    """Return QEMU's usage, with the NICs under their device names. As in LXD, there are -1 processes."""
    cpu, memory = _cpu_and_memory(qemu)
    return Usage(cpu=int(sum(cpu) * 1e9), memory=memory, processes=-1, interfaces=_interfaces(qemu, nics))


def read_stats(qemu: Process, nics: Mapping[str, Nic], total_memory: int) -> Stats:
    """Return QEMU's CPU time, memory and traffic. `total_memory` is the guest's, in bytes."""
    cpu, memory = _cpu_and_memory(qemu)
    free = max(total_memory - memory, 0)
    figures = {"MemTotal": total_memory, "MemFree": free, "MemAvailable": free, "RSS": memory}
    interfaces = {
        nic.name: InterfaceCounters(
            *(nic.bytes_received, nic.packets_received, nic.errors_received, nic.packets_dropped_inbound),
            *(nic.bytes_sent, nic.packets_sent, nic.errors_sent, nic.packets_dropped_outbound),
        )
        for nic in _interfaces(qemu, nics)
    }
    return Stats({0: cpu}, figures, {}, interfaces, {}, processes=0)


async def read_disks(monitor: Monitor, devices: Iterable[str]) -> dict[str, DiskCounters]:
    """Return the I/O of those devices that are disks, by name. Raises DriverError."""
    names = {device_id(name): name for name in devices}
    keys = ("rd_bytes", "rd_operations", "wr_bytes", "wr_operations")
    totals = defaultdict[str, Counter[str]](Counter)  # A CD-ROM can have two drives.
    for drive in await monitor.execute("query-blockstats"):
        node = drive
        while "backing" in node:  # An undo log puts a filter above the disk.
            node = node["backing"]
        if name := names.get(node.get("node-name")):
            totals[name].update({key: drive["stats"][key] for key in keys})
    return {name: DiskCounters(*(total[key] for key in keys)) for name, total in totals.items()}


def _cpu_and_memory(qemu: Process) -> tuple[CpuTime, int]:
    with suppress(psutil.NoSuchProcess):
        process = psutil.Process(qemu.pid)
        times = process.cpu_times()
        return CpuTime(times.user, times.system), process.memory_info().rss
    return CpuTime(0, 0), 0


def _interfaces(qemu: Process, nics: Mapping[str, Nic]) -> list[Interface]:
    found = {interface.name: interface for interface in read_interfaces(qemu)}
    return [replace(found[nic.name], name=device) for device, nic in nics.items() if nic.name in found]
