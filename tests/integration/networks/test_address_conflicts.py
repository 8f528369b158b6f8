"""Duplicate IP and MAC addresses: the running container keeps the address and the others cannot start."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

NIC = {"type": "nic", "network": "lxdbr0", "name": "eth0"}
STATIC = NIC | {"ipv4.address": "10.95.0.9"}
Create = Callable[..., None]


@pytest.fixture
def create(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Create]:
    """Create stopped containers with one NIC. All containers are deleted afterwards."""

    def make(name: str, nic: dict[str, str], member: str = "m1") -> None:
        source = {"type": "image", "fingerprint": cluster_fingerprint}
        cluster[2].post(f"/1.0/instances?target={member}", {"name": name, "source": source, "devices": {"eth0": nic}})

    yield make
    cluster[2].lxc("delete", "--force", *(url.rpartition("/")[2] for url in cluster[2].get("/1.0/instances")))


def start(api: Daemon, name: str) -> str:
    """Start a container and return the error, or ""."""
    try:
        api.put(f"/1.0/instances/{name}/state", {"action": "start"})
    except ApiError as error:
        return str(error)
    return ""


def start_together(api: Daemon, *names: str) -> list[str]:
    with ThreadPoolExecutor() as threads:
        return list(threads.map(lambda name: start(api, name), names))


def lease(api: Daemon, name: str) -> str:
    """Request a new DHCP lease in a container and return the address."""
    done = api.lxc("exec", name, "--", "udhcpc", "-fqn", "-t30", "-T1", "-i", "eth0", "-s", "/bin/true")
    return (done.stdout + done.stderr).decode().partition("lease of ")[2].split()[0]


def test_static_lease_belongs_to_running_container(cluster: Cluster, create: Create) -> None:
    api, hosts = cluster[2], cluster[1].directory / "networks/lxdbr0/dnsmasq.hosts"
    create("original", STATIC)
    api.lxc("start", "original")
    for name in ("a-copy", "z-copy"):
        api.lxc("copy", "original", name)
    within(10, "the copies have dnsmasq host entries", (hosts / "z-copy").exists)
    assert [file.name for file in hosts.iterdir() if "10.95.0.9" in file.read_text()] == ["original"]
    assert lease(api, "original") == "10.95.0.9"
    assert 'IP address "10.95.0.9" already defined on another NIC, of original' in start(api, "a-copy")

    api.lxc("stop", "--force", "original")
    api.lxc("start", "z-copy")
    assert lease(api, "z-copy") == "10.95.0.9"
    assert "of z-copy" in start(api, "original")


def test_changes_of_stopped_containers_reach_dnsmasq_by_their_start(cluster: Cluster, create: Create) -> None:
    api = cluster[2]
    for name in ("idle1", "idle2", "heir"):  # With fewer entries than obsolete ones, dnsmasq would reload at once.
        create(name, NIC)
    create("deleted", NIC | {"ipv4.address": "10.95.0.19"})
    within(10, "the address is reserved", (cluster[1].directory / "networks/lxdbr0/dnsmasq.hosts/deleted").exists)
    api.lxc("delete", "deleted")
    api.lxc("config", "device", "set", "heir", "eth0", "ipv4.address=10.95.0.19")
    api.lxc("rename", "heir", "renamed")
    api.lxc("start", "renamed")
    assert lease(api, "renamed") == "10.95.0.19"
    assert b"10.95.0.19" in api.lxc("exec", "renamed", "--", "nslookup", "-type=a", "renamed.lxd", "10.95.0.1").stdout


@pytest.mark.release
def test_running_container_cannot_be_given_address_in_use(cluster: Cluster, create: Create) -> None:
    api = cluster[2]
    create("older", NIC)
    create("holder", STATIC)
    api.lxc("start", "holder")
    api.lxc("start", "older")
    with pytest.raises(ApiError, match="already defined on another NIC, of holder"):
        api.patch("/1.0/instances/older", {"devices": {"eth0": STATIC}})
    assert api.get("/1.0/instances/older")["devices"] == {"eth0": NIC}
    assert lease(api, "holder") == "10.95.0.9"


@pytest.mark.release
@pytest.mark.parametrize(
    ("key", "values"),
    [("ipv6.address", ("fd95::9", "FD95:0::09")), ("hwaddr", ("00:16:3e:0a:0b:0c", "00:16:3E:0A:0B:0C"))],
)
def test_only_one_concurrent_start_with_same_address_succeeds(
    cluster: Cluster, create: Create, key: str, values: tuple[str, str]
) -> None:
    for name, value in zip(("one", "two"), values, strict=True):
        create(name, NIC | {key: value})
    success, failure = sorted(start_together(cluster[2], "one", "two"))
    assert not success and f'address "{values[0]}" already defined on another NIC' in failure


@pytest.mark.release
def test_addresses_conflict_across_members_only_on_shared_network(cluster: Cluster, create: Create) -> None:
    api, lan = cluster[2], {"type": "nic", "nictype": "bridged", "parent": "lan", "hwaddr": "00:16:3e:0a:0b:0c"}
    for number in (1, 3):
        create(f"local{number}", STATIC, f"m{number}")
        create(f"lan{number}", lan, f"m{number}")
    assert start_together(api, "local1", "local3") == ["", ""]

    assert "Missing parent 'lan'" in start(api, "lan1")
    assert api.get("/1.0/instances/lan1")["status"] == "Stopped"
    for number in (1, 3):
        run(*host_of(cluster[number]).enter, "ip", "link", "add", "lan", "up", "type", "bridge")
    success, failure = sorted(start_together(api, "lan1", "lan3"))
    assert not success and 'MAC address "00:16:3e:0a:0b:0c" already defined on another NIC' in failure
    assert sorted(api.get(f"/1.0/instances/lan{number}")["status"] for number in (1, 3)) == ["Running", "Stopped"]


def test_allocated_addresses_are_unique_and_survive_move(cluster: Cluster, create: Create) -> None:
    api, names = cluster[2], ("one", "two", "three")
    create("static", NIC | {"ipv4.address": "10.95.0.2"})
    for name, member in zip(names, ("m1", "m1", "m3"), strict=True):
        create(name, NIC | {"security.ipv4_filtering": "true"}, member)
    assert start_together(api, *names) == ["", "", ""]
    addresses = [lease(api, name) for name in names]
    assert len({*addresses, "10.95.0.2"}) == 4
    api.lxc("stop", "--force", "one")
    api.lxc("move", "one", "--target", "m3")
    api.lxc("start", "one")
    assert lease(api, "one") == addresses[0]
