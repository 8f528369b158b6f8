"""Overlays without a kernel and without dnsmasq. The daemons still write the files from which dnsmasq would answer."""

from pathlib import Path

from lxdnode.drivers.network import dnsmasq, firewall
from lxdnode.drivers.network.overlay import host_rules, links, overlay, services, wireguard
from lxdnode.drivers.network.overlay.namespace import Namespace
from lxdnode.node.networks import overlay_endpoints
from lxdnode.node.networks.overlays import Overlays
from lxdnode.node.records.networks import OverlayEndpoint
from tests.harness.chaos.simulation.fakes.patches import Patches, returning, returning_soon
from tests.harness.chaos.simulation.host import current_host

NAMES_DIRECTORY = "names"
written_lines: set[tuple[str, str]] = set()
"""Each line that has been written to a hosts file since this was last cleared, after the name of its host."""
_replace_lines = dnsmasq.replace_lines


def _note_and_replace_lines(file: Path, lines: set[str]) -> set[str]:
    if file.parent.name == NAMES_DIRECTORY:
        written_lines.update((current_host().name, line) for line in lines)
    return _replace_lines(file, lines)


def _inspect_host(host: str, _wireguard: object) -> OverlayEndpoint:
    return OverlayEndpoint(host, 1500, [host], f"the key of {host}")


def install(patches: Patches) -> None:
    nothing = returning_soon(None)
    patches.replace(dnsmasq.replace_lines, _note_and_replace_lines)
    patches.replace(overlay_endpoints._inspect_host, _inspect_host)
    patches.replace(overlay_endpoints.host_addresses, returning({}))
    patches.replace(host_rules.find_exits, returning(frozenset()))
    patches.replace(services._notices_removals, returning(True))
    patches.replace(links.is_foreign, returning_soon(False))
    patches.replace(wireguard.require_tools, returning(None))
    for function in (links.ensure, links.track_bridged_traffic, firewall.apply_chains, overlay.remove):
        patches.replace(function, nothing)
    patches.set(Namespace, "create", returning(None))
    patches.set(Namespace, "call", returning_soon(set()))
    for owner, methods in {
        Namespace: ("batch",),
        overlay.Overlay: ("open_firewalls",),
        services.Services: ("ensure", "stop", "offer"),
        wireguard.WireGuard: ("ensure", "stop"),
        Overlays: ("_watch", "_check"),
    }.items():
        for method in methods:
            patches.set(owner, method, nothing)
