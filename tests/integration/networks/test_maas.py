"""Registration of containers as MAAS devices (`maas_network`), with a fake MAAS."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.fakes import maas
from tests.harness.fakes.maas import FakeMaas
from tests.harness.servers import host_of

pytestmark = [pytest.mark.slow, pytest.mark.stand_in("MAAS")]

AWAY = "Can't perform the operation because MAAS is currently unavailable"
KEYS = ("maas.api.url", "maas.api.key")


@pytest.fixture
def known(cluster: Cluster) -> Iterator[FakeMaas]:
    """A fake MAAS that knows the members as host-m1 to host-m3."""
    with maas.serve(host_of(cluster[1]), [f"host-{member.name}" for member in cluster.members]) as created:
        use(cluster, created)
        yield created
        forget(cluster)


def use(cluster: Cluster, made: FakeMaas) -> None:
    cluster[1].patch("/1.0", {"config": {"maas.api.url": made.url, "maas.api.key": made.key}})
    for member in cluster.members:
        member.patch("/1.0", {"config": {"maas.machine": f"host-{member.name}"}})


def forget(cluster: Cluster) -> None:
    cluster[1].patch("/1.0", {"config": dict.fromkeys(KEYS, "")})


def nic(**keys: str) -> dict[str, str]:
    named = {key.replace("__", ".").replace("_", "."): value for key, value in keys.items()}
    return {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0", **named}


def create(member: Daemon, name: str, target: str, devices: dict[str, Any], **more: Any) -> str:
    """Create an empty container and return its URL."""
    body = {"name": name, "source": {"type": "none"}, "devices": devices, **more}
    member.post(f"/1.0/containers?target={target}", body)
    return f"/1.0/containers/{name}"


def address(member: Daemon, url: str, device: str = "eth0") -> str:
    result: str = member.get(url)["config"][f"volatile.{device}.hwaddr"]
    return result


@pytest.mark.extension("maas_network")
def test_maas_device_follows_container_changes(cluster: Cluster, known: FakeMaas) -> None:
    first = nic(maas_subnet_ipv4="containers")
    url = create(cluster[1], "one", "m2", {"eth0": first})
    eth0 = address(cluster[3], url)
    assert known.devices == {"one": ("host-m2", {"eth0": (eth0, {"containers": "10.95.0.129"})})}

    both = nic(name="eth1", maas_subnet_ipv4="backup", ipv4_address="10.95.0.73")
    cluster[3].patch(url, {"devices": {"eth0": first | {"maas.subnet.ipv6": "containers-v6"}, "backup": both}})
    backup = address(cluster[3], url, "backup")
    subnets = {"containers": "10.95.0.129", "containers-v6": "fd00:20::1"}
    present = {"eth0": (eth0, subnets), "eth1": (backup, {"backup": "10.95.0.73"})}
    assert known.devices == {"one": ("host-m2", present)}

    cluster[1].post(url, {"name": "two"})
    assert known.devices == {"two": ("host-m2", present)}
    url = "/1.0/containers/two"
    cluster[1].patch(url, {"devices": {"backup": both | {"ipv4.address": "10.95.0.74"}}})
    present["eth1"] = (backup, {"backup": "10.95.0.74"})
    assert known.devices == {"two": ("host-m2", present)}

    cluster[1].post(f"{url}?target=m3", {"name": "three", "migration": True})
    within(5, "the MAAS device has moved", lambda: known.devices == {"three": ("host-m3", present)})
    url = "/1.0/containers/three"
    info = cluster[1].get(url)
    cluster[1].put(url, {**info, "devices": {"eth0": first}})
    assert known.devices == {"three": ("host-m3", {"eth0": (eth0, {"containers": "10.95.0.129"})})}
    cluster[1].delete(url)
    assert known.devices == {}


@pytest.mark.release
def test_changes_are_rejected_while_maas_is_unavailable(cluster: Cluster) -> None:
    host, names = host_of(cluster[1]), [f"host-{member.name}" for member in cluster.members]
    devices = {"eth0": nic(maas_subnet_ipv4="containers")}
    with maas.serve(host, names) as created:
        use(cluster, created)
        url = create(cluster[1], "held", "m2", devices)
        before = created.devices
    info = cluster[1].get(url)
    with pytest.raises(ApiError, match=AWAY):
        create(cluster[1], "refused", "m2", devices)
    with pytest.raises(ApiError, match=AWAY):
        cluster[1].patch(url, {"devices": {"eth0": nic(maas_subnet_ipv4="containers", ipv4_address="10.95.0.135")}})
    with pytest.raises(ApiError, match=AWAY):
        cluster[1].post(url, {"name": "renamed"})
    with pytest.raises(ApiError, match=AWAY):
        cluster[1].delete(url)
    assert cluster[3].get("/1.0/containers") == [url]
    assert cluster[3].get(url) == info
    cluster[1].patch(url, {"description": "none of its business"})
    with maas.serve(host, names, created):
        assert created.devices == before
        cluster[1].delete(url)
        assert created.devices == {}
    forget(cluster)


@pytest.mark.release
def test_maas_error_rolls_back_change(cluster: Cluster, known: FakeMaas) -> None:
    first = nic(maas_subnet_ipv4="containers")
    known.fails = {"link_subnet"}
    with pytest.raises(ApiError, match="MAAS rejected POST .* 503 No more IPs available in subnet"):
        create(cluster[1], "half", "m2", {"eth0": first})
    assert known.devices == {} and cluster[1].get("/1.0/containers") == []
    known.fails = set()
    url = create(cluster[1], "half", "m2", {"eth0": first})
    before, info = known.devices, cluster[1].get(url)
    with pytest.raises(ApiError, match="MAAS has no subnet 'absent', which interface eth1 of instance half requires"):
        cluster[1].patch(url, {"devices": {"eth1": nic(name="eth1", maas_subnet_ipv4="absent")}})
    with pytest.raises(ApiError, match="This MAC address is already in use"):
        create(cluster[1], "copy", "m1", {"eth0": {**first, "hwaddr": address(cluster[1], url)}})
    with pytest.raises(ApiError, match="IP address is already in use"):
        eth1 = nic(name="eth1", maas_subnet_ipv4="containers", ipv4_address="10.95.0.129")
        cluster[1].patch(url, {"devices": {"eth1": eth1}})
    assert (known.devices, cluster[1].get(url)) == (before, info)
    cluster[1].delete(url)


@pytest.mark.release
def test_container_cannot_take_over_foreign_maas_device(cluster: Cluster, known: FakeMaas) -> None:
    """A backup carries the name and MAC address of a container that may still be running."""
    devices = {"eth0": nic(maas_subnet_ipv4="containers")}
    url = create(cluster[1], "web", "m2", devices)
    taken = {"eth0": devices["eth0"] | {"hwaddr": address(cluster[1], url)}}
    forget(cluster)
    cluster[1].delete(url)
    use(cluster, known)
    before = known.devices
    with pytest.raises(ApiError, match="MAAS already has a device web with the same hardware address"):
        create(cluster[1], "web", "m1", taken)
    assert known.devices == before and cluster[1].get("/1.0/containers") == []


@pytest.mark.release
def test_failed_maas_rollback_is_retried(cluster: Cluster, known: FakeMaas) -> None:
    known.fails = {"link_subnet", "DELETE"}
    with pytest.raises(ApiError, match="No more IPs"):
        create(cluster[1], "left", "m2", {"eth0": nic(maas_subnet_ipv4="containers")})
    assert list(known.devices) == ["left"] and cluster[1].get("/1.0/containers") == []
    known.fails = set()
    within(15, "the MAAS device is deleted", lambda: known.devices == {})


@pytest.mark.release
def test_malformed_maas_response_does_not_crash_daemon(cluster: Cluster, known: FakeMaas) -> None:
    url = create(cluster[1], "calm", "m2", {"eth0": nic(maas_subnet_ipv4="containers")})
    cluster[1].post(f"{url}/snapshots", {"name": "s"})
    known.body_override = '[{"more": ' + "[" * 100_000
    cluster[1].put(url, {"restore": "s"})
    within(10, "the failure is logged", lambda: "update the MAAS device" in cluster[2].output())
    known.body_override = ""
    cluster[2].delete(url)


@pytest.mark.release
def test_snapshot_restore_updates_maas(cluster: Cluster, known: FakeMaas) -> None:
    url = create(cluster[1], "back", "m2", {"eth0": nic(maas_subnet_ipv4="containers")})
    before = known.devices
    cluster[1].post(f"{url}/snapshots", {"name": "s"})
    cluster[1].patch(url, {"devices": {"eth0": nic(maas_subnet_ipv4="backup")}})
    assert known.devices != before
    cluster[1].put(url, {"restore": "s"})
    within(5, "the MAAS device is restored", lambda: known.devices == before)
    cluster[1].delete(url)


@pytest.mark.release
def test_profile_changes_reach_maas(cluster: Cluster, cluster_fingerprint: str, known: FakeMaas) -> None:
    profile = {"name": "maas", "devices": {"eth0": nic(maas_subnet_ipv4="containers")}}
    cluster[1].post("/1.0/profiles", profile)
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    forget(cluster)  # A container from before there was a MAAS.
    url = create(cluster[1], "web", "m2", {}, profiles=["default", "maas"], source=source)
    use(cluster, known)
    assert known.devices == {}
    cluster[1].put(f"{url}/state", {"action": "start"})
    eth0 = address(cluster[1], url)
    within(
        5,
        "MAAS has the device",
        lambda: known.devices == {"web": ("host-m2", {"eth0": (eth0, {"containers": "10.95.0.129"})})},
    )
    cluster[3].put("/1.0/profiles/maas", {"devices": {"eth0": nic(maas_subnet_ipv4="backup")}})
    within(5, "the subnet has changed", lambda: known.devices["web"][1] == {"eth0": (eth0, {"backup": "10.95.0.65"})})
    cluster[3].put("/1.0/profiles/maas", {"devices": {}})
    within(5, "the MAAS device is deleted", lambda: known.devices == {})
    cluster[1].put(f"{url}/state", {"action": "stop", "force": True})
    cluster[1].delete(url)
    cluster[1].delete("/1.0/profiles/maas")


@pytest.mark.release
def test_invalid_maas_key_is_reported(cluster: Cluster, known: FakeMaas) -> None:
    with pytest.raises(ApiError, match="three parts"):
        cluster[1].patch("/1.0", {"config": {"maas.api.key": "token"}})
    cluster[1].patch("/1.0", {"config": {"maas.api.key": "wrong:wrong:wrong"}})
    with pytest.raises(ApiError, match="401 Authorization Error"):
        create(cluster[1], "unsigned", "m2", {"eth0": nic(maas_subnet_ipv4="containers")})
    assert cluster[1].get("/1.0/containers") == []


@pytest.mark.release
def test_nic_inherits_maas_subnet_of_its_network(cluster: Cluster, known: FakeMaas) -> None:
    cluster[1].patch("/1.0/networks/lxdbr0", {"config": {"maas.subnet.ipv4": "containers"}})
    try:
        url = create(cluster[1], "heir", "m2", {"eth0": {"type": "nic", "network": "lxdbr0", "name": "eth0"}})
        assert known.devices["heir"][1]["eth0"][1].keys() == {"containers"}
        cluster[1].delete(url)
    finally:
        cluster[1].patch("/1.0/networks/lxdbr0", {"config": {"maas.subnet.ipv4": ""}})
