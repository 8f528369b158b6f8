"""Set up the fixed addresses for which this host answers. The module `holder` decides which addresses those are."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path
from weakref import WeakValueDictionary

import trio

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.fence.process import now
from lxdnode.drivers.network.external.announcement import Announcement, Links, SavedAnnouncements
from lxdnode.drivers.network.overlay.layout import Uplink
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.node.networks.external.translator import ProjectShare, Translator, remove_rules
from lxdnode.node.records.external_addresses import Reach, Service

_ADVERTISE_FOR = 5.0
"""Seconds during which a new holder repeats its advertisement, in case one is lost."""
_ERROR_MEMORY = 60.0
"""Seconds after which a member that has failed to announce an address may be chosen again."""


class HostAddresses:
    """Sets up fixed addresses on this host: their NAT rules, and the answers on the LAN. Methods may raise OSError.

    Args:
        state: The state directory.
        nursery: Runs the `Translator` tasks, each of which maintains the NAT rules of one address.
        on_change: Called when a translator has finished or failed.
    """

    def __init__(self, state: Path, fence: Fence, nursery: trio.Nursery, on_change: Callable[[], None]) -> None:
        self._state = state
        self._fence = fence
        self._nursery = nursery
        self._on_change = on_change
        self._saved = SavedAnnouncements(fence.announcements)
        self._shares = defaultdict[str, ProjectShare](ProjectShare)
        self._turns = WeakValueDictionary[str, trio.Lock]()
        self._installed_at: dict[str, float] = {}
        self._errors: dict[str, tuple[float, str]] = {}
        self.translators: dict[str, Translator] = {}

    def addresses(self) -> set[str]:
        """Return the fixed addresses that this host may be answering for, even from before a daemon restart."""
        return set(self._saved.by_address)

    def reach(self, links: Links, service: Service) -> Reach:
        """Return whether, and on which interface, this host could answer for a fixed address."""
        segment = links.segment_of(service.address)
        failed_at, error = self._errors.get(service.address, (0.0, ""))
        problem = ""
        if Uplink(service.network.number).host_name not in links.by_name:
            problem = "has not started the network"
        elif segment and not segment.is_running:
            problem = f"has no link on {segment.name}"
        elif error and now() - failed_at < _ERROR_MEMORY:
            problem = f"has failed to set it up ({error})"
        return Reach(interface=segment.name if segment else "", problem=problem, is_own=links.has(service.address))

    async def prepare(self, links: Links, service: Service, instances: Mapping[str, str]) -> None:
        """Set up the address translation for a fixed address, if its overlay is running.

        The address is not announced yet, so no traffic arrives.

        Args:
            instances: The result of `backend_health.of_instances`.
        """
        address = service.address
        number = service.network.number
        if (uplink := links.by_name.get(Uplink(number).host_name)) is None:
            await self.withdraw(address)
            return
        wanted = Announcement(address, number, uplink.number)
        if segment := links.segment_of(address):
            wanted = Announcement(address, number, uplink.number, segment.name, segment.number, segment.hwaddr)
        if self._saved.by_address.get(address) != wanted:
            await self.withdraw(address)
            self._saved.add(wanted)
        if address not in self.translators:
            namespace = Namespace.of_overlay(self._state, number)
            translator = Translator(namespace, service, self._shares[service.network.project], self._on_change)
            self.translators[address] = translator
            self._nursery.start_soon(translator.run, self._turns.setdefault(address, trio.Lock()))
        self.translators[address].update(service, instances)

    def arm(self, address: str) -> None:
        """Make sure that this host stops answering for a fixed address when the member's failover lease runs out.

        A separate watchdog process (the fence) does that, so it works even if the daemon hangs. Call `prepare` first.
        """
        if announcement := self._saved.by_address.get(address):
            self._fence.arm_address(address, announcement.withdrawal)

    async def announce(self, address: str, *, is_leased: bool) -> int:
        """Answer for a prepared address on the LAN.

        Returns the `Service.revision` that is in effect, or 0 if the host does not answer for the address yet.
        """
        if (translator := self.translators.get(address)) is None:
            return 0
        if is_leased:
            self.arm(address)
        else:
            self._fence.disarm_address(address)
        error = translator.error
        is_installed = False
        try:
            if translator.applied:
                deadline = self._fence.deadline if is_leased else None
                is_installed = await trio.to_thread.run_sync(self._install, self._saved.by_address[address], deadline)
        except OSError as failure:
            error = str(failure)
        if error:
            self._errors[address] = (now(), error)
        elif is_installed:
            self._errors.pop(address, None)
        return translator.applied if is_installed else 0

    def _install(self, announcement: Announcement, deadline: float | None) -> bool:
        """Install an announcement unless the lease has run out. A lease that was acquired meanwhile does not count."""

        def is_allowed() -> bool:
            return deadline is None or now() < min(deadline, self._fence.deadline)

        announcement.enable_proxying()
        if is_allowed() and announcement.install():
            self._installed_at[announcement.address] = now()
        if not is_allowed():
            announcement.withdraw()
            return False
        if now() - self._installed_at.setdefault(announcement.address, now()) < _ADVERTISE_FOR:
            announcement.advertise()
        return True

    async def withdraw(self, address: str) -> None:
        """Stop answering for an address. Its rules may be deleted later."""
        if (announcement := self._saved.by_address.get(address)) is None:
            return
        await trio.to_thread.run_sync(announcement.withdraw)
        self._fence.disarm_address(address)
        self._saved.remove(address)
        self._installed_at.pop(address, None)
        if translator := self.translators.pop(address, None):
            translator.stop()
        else:
            await remove_rules(Namespace.of_overlay(self._state, announcement.overlay), address)
