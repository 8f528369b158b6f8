"""Lifecycle events, as `lxc monitor` shows them. Actions and contexts were compared with LXD 5.0.2."""

import json
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.tls import keypair
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.monitor import Monitor
from tests.harness.servers import host_of
from tests.harness.tls_clients import curl

pytestmark = pytest.mark.slow

ROOT = {"username": "root", "protocol": "unix", "address": "@"}
Message = dict[str, Any]
Recorder = Callable[[], Any]


def mark(member: Daemon, monitors: list[Monitor]) -> str:
    """Cause an event that is committed and one that `member` publishes itself, and wait until both have arrived."""
    name = f"mark-{uuid.uuid4()}"
    member.post("/1.0/profiles", {"name": name})

    def arrived() -> bool:
        member.call("POST", f"/1.0/instances/marker/files?path=/{name}", b"")
        return all(len({one["action"] for one in each.events() if name in json.dumps(one)}) == 2 for each in monitors)

    within(30, "the marks arrive", arrived)
    return name


@pytest.fixture(scope="module")
def record(cluster: Cluster, cluster_fingerprint: str) -> Iterator[Recorder]:
    """A context manager that yields a list, and fills it with the events of its block. m1 and m2 must agree on them."""
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[2].post("/1.0/instances?target=m2", {"name": "marker", "source": source})

    def poke() -> None:
        cluster[2].post("/1.0/profiles", {"name": f"mark-{uuid.uuid4()}"})

    @contextmanager
    def recording() -> Iterator[list[Message]]:
        messages: list[Message] = []
        starts = [len(monitor.messages()) for monitor in monitors]
        yield messages
        mark(cluster[2], monitors)
        remote, local = (
            [one for one in monitor.messages()[start:] if "mark-" not in json.dumps(one)]
            for monitor, start in zip(monitors, starts, strict=True)
        )
        assert sorted(map(summary, remote)) == sorted(map(summary, local))
        # lxc prints each event from its own goroutine, so close events may be swapped.
        messages += sorted(local, key=lambda message: datetime.fromisoformat(message["timestamp"]))

    with Monitor(cluster[1], "lifecycle", poke) as first, Monitor(cluster[2], "lifecycle", poke) as second:
        monitors = [first, second]
        mark(cluster[2], monitors)
        yield recording


def summary(message: Message) -> str:
    event = message["metadata"]
    context = [f"{key}={value}" for key, value in sorted(event.get("context", {}).items())]
    return " ".join([event["action"], event["source"].removeprefix("/1.0/"), *context])


def run(member: Daemon, commands: str) -> None:
    for command in commands.strip().splitlines():
        member.lxc(*command.split())


@pytest.mark.extension("event_location")
def test_instance_events_name_owner_and_client(cluster: Cluster, cluster_fingerprint: str, record: Recorder) -> None:
    client, url = cluster[3], "/1.0/instances/c"
    with record() as messages:
        run(client, f"launch {cluster_fingerprint} c --target m2 \n config set c user.a=b \n exec c -- true")
        client.call("POST", f"{url}/files?path=/f", b"text")
        client.request("GET", "/1.0/containers/c/files?path=/f")
        client.delete(f"{url}/files?path=/f")
        assert client.request("GET", f"{url}/files?path=/f")[0] == 404
        client.request("GET", f"{url}/logs/lxc.log")
        client.request("GET", f"{url}/console")
        run(client, "restart --force c \n stop --force c \n snapshot c s \n restore c s \n rename c/s c/t")
        client.put(f"{url}/snapshots/t", {"expires_at": "2999-01-01T00:00:00Z"})
        client.put(f"{url}/metadata", client.get(f"{url}/metadata"))
        client.get(f"{url}/metadata/templates")
        client.call("POST", f"{url}/metadata/templates?path=t.tpl", b"text")
        client.post(f"{url}/backups", {"name": "b", "instance_only": True, "compression_algorithm": "none"})
        client.request("GET", f"{url}/backups/b/export")
        client.delete(f"{url}/backups/b")
        run(client, "rename c d \n move d --target m1 \n delete d")
    assert sorted(map(summary, messages)) == sorted(
        [
            "instance-created instances/c storage-pool=default type=container",
            "instance-started instances/c",
            "instance-updated instances/c",
            "instance-exec instances/c command=['true']",
            *(f"instance-file-{verb} instances/c path=/f" for verb in ("pushed", "retrieved", "deleted")),
            "instance-log-retrieved instances/c/logs/lxc.log",
            *(f"instance-{verb} instances/c" for verb in ("console-retrieved", "restarted", "stopped")),
            "instance-snapshot-created instances/c/snapshots/s",
            "instance-restored instances/c snapshot=c/s",
            "instance-snapshot-renamed instances/c/snapshots/t old_name=c/s",
            "instance-snapshot-updated instances/c/snapshots/t",
            *(f"instance-metadata-{verb} instances/c/metadata" for verb in ("retrieved", "updated")),
            "instance-metadata-template-created instances/c/metadata/templates path=t.tpl",
            *(f"instance-backup-{verb} instances/c/backups/b" for verb in ("created", "retrieved", "deleted")),
            "instance-renamed instances/d old_name=c",
            "instance-updated instances/d",
            "instance-snapshot-deleted instances/d/snapshots/t",
            "instance-deleted instances/d",
        ]
    )
    assert [summary(one) for one in messages if one["metadata"].get("requestor") != ROOT] == []
    # Changing a snapshot's expiry needs no forwarding, and the target of a move commits it.
    elsewhere = {one["metadata"]["action"]: one["location"] for one in messages if one["location"] != "m2"}
    assert elsewhere == {"instance-snapshot-updated": "m3"} | {
        f"instance-{verb}": "m1" for verb in ("updated", "snapshot-deleted", "deleted")
    }


def test_every_change_of_an_object_is_one_event(cluster: Cluster, cluster_fingerprint: str, record: Recorder) -> None:
    image, volume = f"images/{cluster_fingerprint}", "storage-pools/p/volumes/custom"
    steps = [
        ("profile create a", "profile-created profiles/a"),
        ("profile set a user.a=b", "profile-updated profiles/a"),
        ("profile rename a b", "profile-renamed profiles/b old_name=a"),
        ("profile delete b", "profile-deleted profiles/b"),
        ("config set images.remote_cache_expiry 11", "config-updated /1.0"),
        (f"image set-property {cluster_fingerprint} a b", f"image-updated {image}"),
        (f"image alias create x {cluster_fingerprint}", f"image-alias-created images/aliases/x target={image[7:]}"),
        ("image alias delete x", "image-alias-deleted images/aliases/x"),
        ("network create evbr0 ipv4.address=none ipv6.address=none", "network-created networks/evbr0"),
        ("network set evbr0 bridge.mtu=1400", "network-updated networks/evbr0"),
        ("network delete evbr0", "network-deleted networks/evbr0"),
        *((f"storage create p dir --target m{number}", "") for number in (1, 2, 3)),
        ("storage create p dir", "storage-pool-created storage-pools/p"),
        ("storage set p user.a=b", "storage-pool-updated storage-pools/p"),
        ("storage volume create p v", f"storage-volume-created {volume}/v type=custom"),
        ("storage volume set p v user.a=b", f"storage-volume-updated {volume}/v"),
        ("storage volume snapshot p v s", f"storage-volume-snapshot-created {volume}/v/snapshots/s type=custom"),
        ("storage volume restore p v s", f"storage-volume-restored {volume}/v snapshot=s"),
        ("storage volume delete p v/s", f"storage-volume-snapshot-deleted {volume}/v/snapshots/s"),
        ("storage volume rename p v w", f"storage-volume-renamed {volume}/w old_name=v"),
        ("storage volume delete p w", f"storage-volume-deleted {volume}/w"),
        ("storage delete p", "storage-pool-deleted storage-pools/p"),
        ("cluster rename m3 x", "cluster-member-renamed cluster/members/x old_name=m3"),
        ("cluster rename x m3", "cluster-member-renamed cluster/members/m3 old_name=x"),
    ]
    with record() as messages:
        run(cluster[1], "\n".join(command for command, _event in steps))
    assert list(map(summary, messages)) == [event for _command, event in steps if event]
    assert [one for one in messages if (one["location"], one["metadata"].get("requestor")) != ("m1", ROOT)] == []


@pytest.mark.release
def test_revoking_an_image_token(cluster: Cluster, cluster_fingerprint: str, record: Recorder) -> None:
    with record() as messages:
        response = cluster[2].request("POST", f"/1.0/images/{cluster_fingerprint[:12]}/secret")
        operation = json.loads(response[2])["operation"]
        cluster[3].delete(operation)
    assert list(map(summary, messages)) == [
        f"image-secret-created images/{cluster_fingerprint}",
        f"operation-cancelled {operation.removeprefix('/1.0/')}",
    ]


@pytest.mark.extension("event_lifecycle_requestor_address")
def test_forwarded_request_keeps_its_client(cluster: Cluster, record: Recorder, tmp_path: Path) -> None:
    pair = keypair.generate()
    files = tmp_path / "client.crt", tmp_path / "client.key"
    files[0].write_text(pair.certificate)
    files[1].write_text(pair.key)
    url, forged = f"https://{cluster[1].address}/1.0/instances/marker", ("-H", "X-LXD-Node-Client: username=other")
    with record() as messages:
        cluster[1].lxc("config", "trust", "add", str(files[0]))
        assert curl(cluster[3], *forged, "-X", "PATCH", "-d", '{"description": "new"}', url, pair=files)[0] == 200
        assert curl(cluster[3], *forged, f"{url}/metadata", pair=files)[0] == 200
        cluster[1].delete(f"/1.0/certificates/{pair.fingerprint}")
    events = {one["metadata"]["action"]: one["metadata"] for one in messages}
    assert events["certificate-created"]["source"] == f"/1.0/certificates/{pair.fingerprint}"
    assert events["certificate-deleted"]["requestor"] == ROOT
    for action in ("instance-updated", "instance-metadata-retrieved"):
        requestor = events[action]["requestor"]
        assert (requestor["username"], requestor["protocol"]) == (pair.fingerprint, "tls")
        assert requestor["address"].rpartition(":")[0] == host_of(cluster[3]).address
