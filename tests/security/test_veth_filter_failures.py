"""No container process runs if the ingress filter cannot be installed on the container's veth."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.attacks.guest import Guest
from tests.harness.container_leaks import create, is_clean
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import BRIDGE, POOL, PREFIX, PROFILE

pytestmark = pytest.mark.slow

_NIC = {"type": "nic", "name": "eth1", "nictype": "bridged", "parent": "lxdbr0", "host_name": "vethkilled"}
_ERROR_PATTERN = "Failed to add a tc filter to vethkilled .* cls_bpf"


@pytest.fixture(scope="module")
def server(directory: Path) -> Iterator[Daemon]:
    created = Cluster(directory / "g", 1, PREFIX + "g", "10.96.0")
    created[1].program = patched_daemon(faults.break_ingress_filter, "vethkilled")
    try:
        created.start()
        created[1].post("/1.0/storage-pools", POOL)
        created[1].post("/1.0/networks", BRIDGE)
        created[1].put("/1.0/profiles/default", PROFILE)
        yield created[1]
    finally:
        created.stop()


@pytest.fixture
def guest(server: Daemon, fingerprint: str) -> Iterator[Guest]:
    """A container with a unique name, because the tests search the whole machine for its leftovers."""
    create(server, "unguarded", fingerprint)
    yield Guest(server, "unguarded")
    server.lxc("delete", "--force", "unguarded", check=False)


def _arm(guest: Guest, fault: str) -> None:
    Path(f"{guest.server.directory}.fault").write_text(fault)


def _watch(guest: Guest) -> Path:
    """Return the path of a marker file that is created once a start has set up its interfaces."""
    marker = Path(f"{guest.server.directory}.begun")
    marker.unlink(missing_ok=True)
    guest.server.patch(guest.url, {"config": {"raw.lxc": f"lxc.hook.start-host = touch {marker}"}})
    return marker


def test_start_fails_if_kernel_rejects_filter(guest: Guest) -> None:
    guest.add_devices(eth1=_NIC)
    started = _watch(guest)
    _arm(guest, "refuse")
    with pytest.raises(ApiError, match=f"^Failed to start container unguarded: {_ERROR_PATTERN}"):
        guest.power("start")
    within(10, "the failed start is cleaned up", lambda: is_clean(guest.server, guest.name))
    assert not started.exists()
    guest.power("start")
    assert started.exists()


@pytest.mark.release
def test_nic_hotplug_fails_if_kernel_rejects_filter(guest: Guest) -> None:
    guest.power("start")
    _arm(guest, "refuse")
    with pytest.raises(ApiError, match=_ERROR_PATTERN):
        guest.add_devices(eth1=_NIC)
    assert guest.server.get(f"{guest.url}/state")["network"].keys() == {"eth0", "lo"}


@pytest.mark.release
def test_start_aborts_if_daemon_crashes_before_filter(guest: Guest) -> None:
    guest.add_devices(eth1=_NIC)
    started, log = _watch(guest), guest.server.directory / "logs" / guest.name / "lxc.log"
    _arm(guest, "fall")
    with pytest.raises(OSError):
        guest.power("start")
    within(10, "liblxc aborts the start", lambda: "Failed to create the network" in log.read_text())
    assert not started.exists()
    guest.server.kill()
    guest.server.start().wait_ready()
    within(10, "the failed start is cleaned up", lambda: is_clean(guest.server, guest.name))
    guest.power("start")
