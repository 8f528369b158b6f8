"""Read a guest's state and metrics from its agent. The types and sizes of all values are checked."""

from collections.abc import Mapping
from itertools import islice
from typing import Annotated, Literal, TypeVar

import msgspec

from lxdnode.drivers.linux.container_stats import CpuTime, DiskCounters, FileSystem, InterfaceCounters, Stats
from lxdnode.drivers.linux.netlink import Address, Interface
from lxdnode.drivers.linux.usage import Usage
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.qemu.guest.agent import NOT_RUNNING, Agent, metadata, time_limit

_TIMEOUT = 2.0
"""Seconds for a report. Listings and scrapes omit an instance after three."""
_MAX_ITEMS = 32
"""Maximum interfaces, addresses, disks and file systems. A guest can invent any number, and each adds time series."""
_MAX_CPUS = 256
_MEMORY = """Active_anon Active_file Active Cached Dirty Inactive_anon Inactive_file Inactive Mapped MemAvailable
MemFree MemTotal RSS Shmem Swap Unevictable Writeback""".split()
_COUNTERS = """bytes_received bytes_sent packets_received packets_sent errors_received errors_sent
packets_dropped_inbound packets_dropped_outbound""".split()

# Anything larger would make Go clients reject a whole listing, and control characters would reach terminals.
_Number = Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]
_Text = Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f-\x9f]{0,255}\Z")]


class _Address(msgspec.Struct):
    family: Literal["inet", "inet6"]
    address: _Text
    netmask: _Text
    scope: _Text


class _Interface(msgspec.Struct):
    addresses: list[_Address] | None
    counters: dict[str, Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]]  # Unsigned in newer clients.
    hwaddr: _Text
    mtu: _Number
    state: _Text
    type: _Text


class _Used(msgspec.Struct):
    usage: _Number = 0
    usage_peak: _Number = 0
    swap_usage: _Number = 0
    swap_usage_peak: _Number = 0


class _State(msgspec.Struct):
    cpu: _Used
    memory: _Used
    network: dict[_Text, _Interface] | None
    processes: _Number


class _Cpu(msgspec.Struct, kw_only=True):
    device: _Text = msgspec.field(name="cpu", default="")
    cpu_seconds_user: float
    cpu_seconds_system: float


class _Disk(msgspec.Struct, kw_only=True):
    device: _Text = ""
    disk_read_bytes: _Number
    disk_reads_completed: _Number
    disk_written_bytes: _Number
    disk_writes_completed: _Number


class _FileSystem(msgspec.Struct, kw_only=True):
    device: _Text = ""
    mountpoint: _Text
    fstype: _Text
    filesystem_size_bytes: _Number
    filesystem_free_bytes: _Number
    filesystem_avail_bytes: _Number


class _Network(msgspec.Struct, kw_only=True):
    device: _Text = ""
    network_receive_bytes: _Number
    network_receive_packets: _Number
    network_receive_errs: _Number
    network_receive_drop: _Number
    network_transmit_bytes: _Number
    network_transmit_packets: _Number
    network_transmit_errs: _Number
    network_transmit_drop: _Number


class _Metrics(msgspec.Struct):
    """incus-agent sends lists, and lxd-agent maps by device. Each entry has the order of fields of its tuple."""

    cpu_seconds_total: list[_Cpu] | dict[_Text, _Cpu] | None
    disk: list[_Disk] | dict[_Text, _Disk] | None
    filesystem: list[_FileSystem] | dict[_Text, _FileSystem] | None
    network: list[_Network] | dict[_Text, _Network] | None
    memory: dict[str, _Number]
    procs_total: _Number


T = TypeVar("T")
Metric = TypeVar("Metric", _Cpu, _Disk, _FileSystem, _Network)


async def usage(agent: Agent, measured: Usage) -> Usage:
    """Return the resource usage that the guest reports, with any gaps filled from `measured`. Raises NodeError."""
    state = await _get(agent, "/1.0/state", _State)
    peers = {interface.hwaddr: interface.peer for interface in measured.interfaces}
    interfaces = sorted((state.network or {}).items(), key=lambda item: item[1].hwaddr not in peers)
    return Usage(
        cpu=state.cpu.usage if state.cpu.usage > 0 else measured.cpu,
        memory=state.memory.usage or measured.memory,
        memory_peak=state.memory.usage_peak,
        memory_total=measured.memory_total,
        swap=state.memory.swap_usage,
        swap_peak=state.memory.swap_usage_peak,
        processes=state.processes,
        interfaces=[
            _interface(name, interface, peers.get(interface.hwaddr, 0)) for name, interface in interfaces[:_MAX_ITEMS]
        ],
    )


def _interface(name: str, given: _Interface, peer: int) -> Interface:
    addresses = [Address(*msgspec.structs.astuple(address)) for address in (given.addresses or [])[:_MAX_ITEMS]]
    counters = {counter: given.counters.get(counter, 0) for counter in _COUNTERS}
    return Interface(name, given.hwaddr, given.mtu, given.state, given.type, peer, addresses=addresses, **counters)


async def stats(agent: Agent) -> Stats:
    """Return the guest's metrics. Disks have their names in the guest. Raises NodeError."""
    metrics = await _get(agent, "/1.0/metrics", _Metrics)
    values = msgspec.structs.astuple
    cpus = ((name.removeprefix("cpu"), cpu) for name, cpu in _named(metrics.cpu_seconds_total, _MAX_CPUS))
    keys = {name: f"memory_{name.replace('Mem', 'Mem_').lower()}_bytes" for name in _MEMORY}
    return Stats(
        cpus={int(number): CpuTime(*values(cpu)[1:]) for number, cpu in cpus if number.isdecimal()},
        memory={name: metrics.memory[key] for name, key in keys.items() if key in metrics.memory},
        disks={name: DiskCounters(*values(disk)[1:]) for name, disk in _named(metrics.disk) if ":" not in name},
        interfaces={name: InterfaceCounters(*values(nic)[1:]) for name, nic in _named(metrics.network)},
        file_systems={
            file_system.mountpoint: FileSystem(*values(file_system)[2:])
            for _, file_system in _named(metrics.filesystem)
        },
        processes=metrics.procs_total,
        oom_kills=metrics.memory.get("memory_oom_kills"),
    )


def _named(entries: list[Metric] | Mapping[str, Metric] | None, limit: int = _MAX_ITEMS) -> list[tuple[str, Metric]]:
    if isinstance(entries, list):
        return [(entry.device, entry) for entry in entries[:limit]]
    return list(islice((entries or {}).items(), limit))


async def _get(agent: Agent, path: str, kind: type[T]) -> T:
    if not agent.is_present:
        raise NodeError(NOT_RUNNING)
    with time_limit(_TIMEOUT):
        return metadata(await agent.request("GET", path), kind)
