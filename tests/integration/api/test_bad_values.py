"""A bad value of any configuration key is the client's error. The requests are generated from the key tables."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from lxdnode.api.config_metadata import ENTITIES, Entity
from tests.harness.daemons import Daemon

VALUES = ("x", "-1", "9" * 20, "a,\n/=%")
POOL = "/1.0/storage-pools/default"
BALANCERS = "/1.0/networks/bad-overlay/load-balancers"
LISTEN_ADDRESS = "198.51.100.7"
INSTANCE_AND_PROFILE = ("/1.0/instances/bad", "/1.0/profiles/bad")
URLS = {
    "server": ("/1.0",),
    "cluster": ("/1.0/cluster/members/@member",),
    "device-tpm": ("/1.0/instances/bad-vm", "/1.0/profiles/bad"),
    "placement-group": ("/1.0/placement-groups/bad",),
    "notification-email": ("/1.0/notification-channels/email",),
    "notification-webhook": ("/1.0/notification-channels/webhook",),
    "project": ("/1.0/projects/bad",),
    "network-bridge": ("/1.0/networks/bad-bridge",),
    "network-macvlan": ("/1.0/networks/bad-macvlan",),
    "network-overlay": ("/1.0/networks/bad-overlay",),
    "network-load-balancer": (f"{BALANCERS}/{LISTEN_ADDRESS}",),
    "network-physical": ("/1.0/networks/bad-physical",),
    "storage-pool": (POOL,),
    "storage-volume": (f"{POOL}/volumes/custom/bad",),
}
DEVICES = {
    "disk": {"path": "/mnt", "source": "bad", "pool": "default"},
    "infiniband": {"nictype": "physical", "parent": "ib0"},
    "nic": {"nictype": "bridged", "parent": "bad-bridge"},
    "proxy": {"listen": "unix:/a", "connect": "unix:/b"},
    "unix-block": {"path": "/dev/x", "major": "7", "minor": "0"},
    "unix-char": {"path": "/dev/null"},
    "unix-hotplug": {"vendorid": "1234"},
}
CLUSTER_LAST = sorted(ENTITIES, key=lambda entity: entity.name == "cluster")
"""In a cluster, member-specific keys would be refused for the lack of a target, whatever their value."""


@pytest.fixture(scope="module")
def objects(server: Daemon) -> None:
    server.post("/1.0/instances", {"name": "bad", "source": {"type": "none"}})
    server.post("/1.0/instances", {"name": "bad-vm", "type": "virtual-machine", "source": {"type": "none"}})
    for collection in ("/1.0/profiles", "/1.0/projects", f"{POOL}/volumes/custom"):
        server.post(collection, {"name": "bad"})
    addresses = {"ipv4.address": "10.93.0.1/24", "ipv6.address": "fd42:93::1/64"}
    server.post("/1.0/networks", {"name": "bad-bridge", "config": addresses})
    for kind, parent in (("macvlan", "lo"), ("physical", "eth0")):
        server.post("/1.0/networks", {"name": f"bad-{kind}", "type": kind, "config": {"parent": parent}})
    server.post("/1.0/networks", {"name": "bad-overlay", "type": "overlay", "config": addresses})
    server.post(BALANCERS, {"listen_address": LISTEN_ADDRESS})
    server.post("/1.0/placement-groups", {"name": "bad", "config": {"policy": "spread", "rigor": "strict"}})
    mail = {"smtp.host": "127.0.0.1", "email.from": "a@example.com", "email.to": "b@example.com"}
    for kind, config in (("email", mail), ("webhook", {"webhook.url": "http://127.0.0.1/"})):
        server.post("/1.0/notification-channels", {"name": kind, "type": kind, "config": config})


def patches(entity: Entity) -> Iterator[dict[str, Any]]:
    """Yield a PATCH body for each key of an entity, and for an unknown key, with each of `VALUES`."""
    kind = entity.name.removeprefix("device-")
    for name in ("nosuch", *(key.name.replace("*", "a") for key in (*entity.keys, *entity.keys.ignored))):
        for value in VALUES:
            device = {"type": kind, **DEVICES.get(kind, {}), name: value}
            yield {"config": {name: value}} if kind == entity.name else {"devices": {"d": device}}


@pytest.mark.release
@pytest.mark.usefixtures("objects")
@pytest.mark.parametrize("entity", CLUSTER_LAST, ids=lambda entity: entity.name)
def test_bad_value_is_no_server_error(server: Daemon, entity: Entity) -> None:
    failures = []
    if entity.name == "cluster":
        server.bootstrap()
    for template in URLS.get(entity.name, INSTANCE_AND_PROFILE):
        url = template.replace("@member", server.name)
        original = server.get(url)
        statuses = set()
        for body in patches(entity):
            status, _, response = server.request("PATCH", url, body)
            statuses.add(status)
            if status >= 500:
                failures.append(f"{url} {body}: {json.loads(response)['error']!r}")
            elif status == 200:
                server.put(url, original)
        assert {200, 400} <= statuses
    assert not failures, "\n".join(failures)
