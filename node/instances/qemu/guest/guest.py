"""The host's side of a virtual machine's agent: its devices, its share, and the relay of /dev/lxd/sock."""

import os
import shutil
import zlib
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path

import msgspec
import structlog
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.timeouts import scaled_timeout
from lxdnode.drivers.qemu import vsock
from lxdnode.drivers.qemu.host import find_agent
from lxdnode.drivers.qemu.qmp import Monitor
from lxdnode.node.errors import NodeError
from lxdnode.node.instances.driver.handle import DEVLXD_EVENT_TYPES, DevlxdHandler, InstanceHandle, InstancePaths
from lxdnode.node.instances.qemu.guest import credentials, share
from lxdnode.node.instances.qemu.guest.agent import NOT_RUNNING, Agent, time_limit
from lxdnode.node.records.instance_keys import allows_guest_api
from lxdnode.node.records.instances import INSTANCES, STATUS, Expanded
from lxdnode.node.state import Node
from lxdnode.node.store.tables import Tx

logger = structlog.get_logger(__name__)
_VSOCK_ID = "volatile.vsock_id"
_STATUS_PORTS = ("org.linuxcontainers.lxd", "com.canonical.lxd", "org.linuxcontainers.incus")
"""The serial ports whose presence starts the loaders of published images. Agents write their status to one of them."""
_BACKEND_DEVICE = {"driver": "vhost-user-vsock-pci", "id": "vsock", "chardev": "vsock", "bus": "port4"}
_UNPLUG_TIMEOUT = 30.0
_MAX_CONNECTIONS = 16
"""Maximum concurrent connections from a guest. Any of its users can open them."""


class _State(msgspec.Struct, frozen=True):
    """What the next daemon process needs to reach a running guest.

    Attributes:
        cid: The guest's vsock context ID, which is also the host's port for it. 0 if it has no vsock device.
        is_restored: The agent was started by another QEMU process, and may know another port.
    """

    credentials: credentials.Credentials
    cid: int
    has_backend: bool
    has_agent: bool
    is_restored: bool
    volume: str


class Guest:
    """Access to the guest of one QEMU process. Methods raise DriverError unless they say otherwise.

    Attributes:
        share: The directory that the guest mounts as `config`.
        monitor: The monitor of the process, which the owner sets as soon as it exists.
    """

    def __init__(self, node: Node, instance: Expanded, paths: InstancePaths) -> None:
        self.node = node
        self.monitor: Monitor
        self._id = instance.id
        self._directory = paths.devices / "qemu" / "guest"
        self.share = self._directory / "config"
        self._is_booting = False
        self._is_detached = False
        self._plugging = trio.Lock()

    async def prepare(
        self, instance: Expanded, volume: Path, uid: int, spawn: vsock.Spawn, incoming: bool
    ) -> tuple[list[str], list[int]]:
        """Write the directory that the guest mounts as `config`, for QEMU's user `uid`, and create the vsock device.

        Args:
            incoming: The guest's memory will be restored. Call `attach` afterwards.

        Returns:
            Arguments for QEMU, and the descriptors that they name, which the caller closes.
        """
        self._is_booting = not incoming
        await trio.to_thread.run_sync(self._create_directory)
        backend = self.node.settings.get("instances.vm.vsock_backend")
        cid, arguments, descriptors = await self._create_vsock(_preferred_cid(instance), backend, spawn, incoming)

        def write() -> None:
            keys = credentials.load(volume) if incoming else credentials.create(volume)
            share.write(self.share, instance, volume, keys, cid, uid)
            state = _State(keys, cid, bool(backend), find_agent() is not None, incoming, str(volume))
            (self._directory / "state").touch(0o600)
            (self._directory / "state").write_bytes(msgspec.json.encode(state))

        try:
            await compute(write, queue=f"templates of {instance.project} in {instance.record.pool}")
            await self._record_cid()
        except BaseException:
            for descriptor in descriptors:
                os.close(descriptor)
            raise
        arguments += ["-device", "virtio-serial-pci,id=agent-ports,bus=port1"]
        for name in _STATUS_PORTS:
            arguments += ["-chardev", f"ringbuf,id={name},size=16"]
            arguments += ["-device", f"virtserialport,id={name},name={name},chardev={name}"]
        return arguments, descriptors

    def _create_directory(self) -> None:
        shutil.rmtree(self._directory, ignore_errors=True)
        self._directory.mkdir(mode=0o700, parents=True)

    async def _create_vsock(
        self, cid: int, backend: str, spawn: vsock.Spawn, incoming: bool
    ) -> tuple[int, list[str], list[int]]:
        """Return the context ID, and QEMU's arguments and descriptors. Without vsock, the guest still runs."""
        if backend:
            descriptor = await vsock.BackendTransport(self._directory).start(backend, cid, spawn)
            device = [] if incoming else ["-device", msgspec.json.encode(_BACKEND_DEVICE).decode()]
            return cid, ["-chardev", f"socket,id=vsock,fd={descriptor}", *device], [descriptor]
        try:
            descriptor, cid = await trio.to_thread.run_sync(vsock.open_kernel_device, cid)
        except OSError as error:
            logger.warning("virtual machine has no vsock device for its agent", instance=self._id, error=str(error))
            return 0, [], []
        return (
            cid,
            ["-device", f"vhost-vsock-pci,id=vsock,guest-cid={cid},vhostfd={descriptor},bus=port4"],
            [descriptor],
        )

    async def _record_cid(self) -> None:
        """Update `volatile.vsock_id` if this member owns the instance. A start must not depend on quorum for this."""
        value = str(self._state.cid)

        def record(tx: Tx) -> None:
            instance = tx.get(INSTANCES, self._id)
            if instance and instance.member == self.node.member and (status := tx.get(STATUS, self._id)):
                tx.put(STATUS, self._id, msgspec.structs.replace(status, volatile=status.volatile | {_VSOCK_ID: value}))

        store = self.node.store
        known = store.view().get(STATUS, self._id)
        if self._state.cid and known and known.volatile.get(_VSOCK_ID) != value:
            with suppress(NodeError):
                store.check_quorum()
                await store.transact(record, requestor=f"member:{self.node.member}", request="assign a vsock ID")

    @cached_property
    def _state(self) -> _State:
        try:
            return msgspec.json.decode((self._directory / "state").read_bytes(), type=_State)
        except (OSError, msgspec.DecodeError):
            raise DriverError(f"{NOT_RUNNING}: the virtual machine is starting or has stopped") from None

    @cached_property
    def agent(self) -> Agent:
        """The client for the guest's agent. Raises NodeError if the guest has no vsock device."""
        state = self._state
        if not state.cid:
            raise NodeError(
                f"{NOT_RUNNING}: its server has no vsock support. Load the kernel module vhost_vsock or set "
                "instances.vm.vsock_backend, and restart the instance"
            )
        advice = (
            "wait until the guest has booted. If its image does not start the agent, run install.sh from the 9p share "
            '"config" in the guest'
        )
        if not state.has_agent:
            advice = "install the package incus-agent or lxd-agent on its server, and restart the instance"
        transport = vsock.BackendTransport(self._directory) if state.has_backend else vsock.KernelTransport(state.cid)
        agent = Agent(transport, credentials.AgentTLS(state.credentials), advice)
        if not self._is_booting:
            agent.mark_present()
        return agent

    async def run(self, live: InstanceHandle, devlxd: DevlxdHandler) -> None:
        """Serve the requests of the guest's agent until cancelled, or until QEMU exits. This raises no errors."""
        try:
            if self._state.cid:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._serve_devlxd, live, devlxd)
                    nursery.start_soon(self._forward_events, live)
                    await self._watch(nursery)
        except* (DriverError, NodeError) as errors:
            logger.debug("stopped serving the guest", instance=live.running.name, error=str(errors.exceptions[0]))

    async def _watch(self, nursery: trio.Nursery) -> None:
        """Follow the agent's signs of life, and replace a device that the guest releases too late for `detach`."""
        is_first = True
        with self.monitor.events("VSERPORT_CHANGE", "DEVICE_DELETED") as events:
            while True:
                event = await events.next()
                if event.data.get("id") in _STATUS_PORTS:
                    self.agent.mark_present()
                    if is_first:
                        is_first = False
                        nursery.start_soon(self.confirm_templates)
                        if self._state.is_restored:
                            nursery.start_soon(self._announce_host)
                elif event.data.get("device") == "vsock" and not self._is_detached:
                    with suppress(DriverError):
                        await self.attach()

    async def confirm_templates(self) -> None:
        """Record that the guest has applied the image templates for its creation or copy.

        Later boots then no longer offer those templates. This raises no errors.
        """
        with suppress(OSError, DriverError):
            await trio.Path(self._state.volume, share.PENDING_TRIGGER).unlink()

    async def _announce_host(self) -> None:
        await self._record_cid()
        with suppress(NodeError):
            await self.agent.request("PUT", "/1.0", share.connection_settings(self._state.credentials, self._state.cid))

    async def _forward_events(self, live: InstanceHandle) -> None:
        while True:  # The channel closes when the agent is too slow.
            with live.devlxd_events.listen(frozenset(DEVLXD_EVENT_TYPES)) as events:
                async for event in events:
                    if self.agent.is_present and allows_guest_api(live.applied):
                        with suppress(NodeError):
                            await self.agent.request("POST", "/1.0/events", event)

    async def _serve_devlxd(self, live: InstanceHandle, devlxd: DevlxdHandler) -> None:
        relay = partial(self._relay, live, devlxd, trio.CapacityLimiter(_MAX_CONNECTIONS))
        try:
            with self.agent.transport.listen(self._state.cid) as listening:
                await trio.serve_listeners(relay, [trio.SocketListener(trio.socket.from_stdlib_socket(listening))])
        except* OSError as errors:
            logger.warning("cannot serve devlxd", instance=live.running.name, error=str(errors.exceptions[0]))

    async def _relay(
        self, live: InstanceHandle, devlxd: DevlxdHandler, slots: trio.CapacityLimiter, plain: trio.SocketStream
    ) -> None:
        with suppress(OSError, trio.BrokenResourceError, NodeError), time_limit():
            if self.agent.transport.is_guest(plain) and slots.available_tokens:
                async with slots:
                    await devlxd(live, await self.agent.tls.secure(plain, is_client=False))

    async def detach(self) -> None:
        """Unplug the vsock device if a backend process serves it, because QEMU cannot save that device's state.

        The guest must be running to release the device.
        """
        async with self._plugging:
            if not self._state.has_backend:
                return
            self._is_detached = True
            with self.monitor.events("DEVICE_DELETED") as events, trio.move_on_after(scaled_timeout(_UNPLUG_TIMEOUT)):
                if await self._is_plugged():
                    await self.monitor.execute("device_del", {"id": "vsock"})
                    while (await events.next()).data.get("device") != "vsock":
                        continue
                return
            self._is_detached = False
            raise DriverError("The guest did not release its vsock device. Retry when it has booted and is not frozen")

    async def attach(self) -> None:
        """Plug the vsock device in again after `detach`. This does not wait for the guest, which may be paused."""
        async with self._plugging:
            self._is_detached = False
            if self._state.has_backend and not await self._is_plugged():
                await self.monitor.execute("device_add", _BACKEND_DEVICE)
                self.agent.expect_replug()

    async def _is_plugged(self) -> bool:
        devices = await self.monitor.execute("qom-list", {"path": "/machine/peripheral"})
        return any(device["name"] == "vsock" for device in devices)


def _preferred_cid(instance: Expanded) -> int:
    """Return the recorded context ID, or one that is unlikely to be in use on any member."""
    with suppress(ValueError):
        if (recorded := int(instance.config.get(_VSOCK_ID, ""))) in vsock.CIDS:
            return recorded
    return vsock.CIDS[zlib.crc32(instance.id.encode()) % len(vsock.CIDS)]
