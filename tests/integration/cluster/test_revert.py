"""GET /1.0/history, and reverting configuration changes through any member."""

from base64 import b64encode
from typing import Any
from urllib.parse import urlencode

import pytest

from lxdnode.node.tls.keypair import generate
from tests.harness.daemons import ApiError, Cluster, Daemon

pytestmark = pytest.mark.slow


def entries(member: Daemon, url: str = "") -> list[dict[str, Any]]:
    return list(member.get(f"/1.0/history?{urlencode({'object': url})}")["entries"])


def last_update(member: Daemon, url: str = "") -> dict[str, Any]:
    return [entry for entry in entries(member, url) if entry["revertible"]][-1]


def revert(member: Daemon, entry: dict[str, Any]) -> None:
    member.post(f"/1.0/history/{entry['id']}/revert", None)


def refusal(member: Daemon, entry: dict[str, Any]) -> tuple[int, str]:
    with pytest.raises(ApiError) as caught:
        revert(member, entry)
    return caught.value.code, str(caught.value)


def test_revert_keeps_later_changes_and_follows_renames(cluster: Cluster) -> None:
    first, url, renamed = cluster[1], "/1.0/profiles/old%20name", "/1.0/profiles/new"
    disk = {"type": "disk", "source": "/tmp", "path": "/a"}
    first.post("/1.0/profiles", {"name": "old name", "config": {"user.a": "1", "user.b": "1"}, "devices": {"d": disk}})
    first.put(url, {"config": {"user.a": "2", "user.c": "2"}, "devices": {"d": disk | {"path": "/b"}}})
    created, changed = entries(first, url)
    assert (created["request"], created["revertible"]) == ("Created profile old name", False)
    assert [change["key"] for change in created["changes"]] == ["profile old name"]
    assert (changed["request"], changed["revertible"]) == ("Updated profile old name", True)
    later = disk | {"path": "/b", "readonly": "true"}
    first.patch(url, {"config": {"user.a": "3", "user.later": "3"}, "devices": {"d": later}})
    first.post(url, {"name": "new"})

    code, message = refusal(cluster[2], changed)
    assert code == 412 and "config user.a has changed since" in message
    first.patch(renamed, {"config": {"user.a": "2"}})
    cluster[2].command("history", "revert", changed["id"])
    profile = first.get(renamed)
    assert profile["config"] == {"user.a": "1", "user.b": "1", "user.later": "3"}
    assert profile["devices"] == {"d": later | {"path": "/a"}}
    reverted = entries(cluster[3], renamed)[-1]
    assert (reverted["request"], reverted["author"]) == (f"Updated profile new (revert of {changed['id']})", "unix:0")

    first.delete(renamed)
    assert refusal(first, reverted) == (404, f"Cannot revert change {reverted['id']}: the profile no longer exists")
    assert {refusal(first, entry)[0] for entry in entries(first, renamed) if not entry["revertible"]} == {400}
    assert [refusal(first, {"id": id})[0] for id in ("0", "99999999", f"{changed['id']}.7", "x")] == [404] * 4


def test_steps_of_other_work_offer_no_revert(cluster: Cluster, cluster_fingerprint: str) -> None:
    first = cluster[1]
    url = "/1.0/instances/rebuilt"
    first.post("/1.0/instances?target=m1", {"name": "rebuilt", "source": {"type": "none"}})
    try:
        first.post(f"{url}/rebuild", {"source": {"type": "image", "fingerprint": cluster_fingerprint}})
        first.post(f"{url}/snapshots", {"name": "before"})
        first.patch(url, {"config": {"user.lost": "true"}})
        change = last_update(first, url)
        first.put(url, {"restore": "before"})
        first.post(f"{url}?target=m2", {"migration": True, "config": {"user.moved": "true"}})
        assert first.get(url)["config"]["user.moved"] == "true"
        assert [entry["id"] for entry in entries(first, url) if entry["revertible"]] == [change["id"]]
    finally:
        first.delete(url)


@pytest.mark.release
def test_revert_applies_to_running_container_on_other_member(cluster: Cluster, cluster_fingerprint: str) -> None:
    first, url = cluster[1], "/1.0/instances/reverted"
    first.post("/1.0/profiles", {"name": "extra", "config": {"environment.COLOR": "red"}})
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    first.post("/1.0/instances?target=m1", {"name": "reverted", "source": source, "profiles": ["default", "extra"]})
    try:
        first.put(f"{url}/state", {"action": "start"})
        assert not any(entry["revertible"] for entry in entries(first, url))
        disk = {"type": "disk", "source": "/usr/share", "path": "/shared"}
        first.patch(url, {"profiles": ["default"], "devices": {"shared": disk}})
        assert b" /shared " in first.lxc("exec", "reverted", "--", "cat", "/proc/mounts").stdout
        entry = last_update(cluster[2], url)
        assert entry["changes"][0]["before"]["profiles"] == ["default", "extra"]
        revert(cluster[2], entry)
        output = first.lxc("exec", "reverted", "--", "sh", "-c", "echo $COLOR; cat /proc/mounts").stdout
        assert output.startswith(b"red\n") and b" /shared " not in output
        assert last_update(first, url)["request"] == f"Updated instance reverted (revert of {entry['id']})"

        first.patch(url, {"profiles": ["default"]})
        first.delete("/1.0/profiles/extra")
        assert (
            "the previous configuration refers to a profile that no longer exists"
            in refusal(first, last_update(first, url))[1]
        )
        first.patch(f"/1.0/images/{cluster_fingerprint}", {"properties": {"os": "other"}, "public": True})
        revert(cluster[3], last_update(first, f"/1.0/images/{cluster_fingerprint}"))
        image = first.get(f"/1.0/images/{cluster_fingerprint}")
        assert not image["public"] and image["properties"].get("os") != "other"
    finally:
        first.lxc("delete", "--force", "reverted")


@pytest.mark.release
def test_revert_restores_every_type_of_object(cluster: Cluster) -> None:
    first, pair, volumes = cluster[1], generate(), "/1.0/storage-pools/default/volumes/custom"
    first.post("/1.0/projects", {"name": "p", "config": {"features.profiles": "true"}})
    first.post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    first.post("/1.0/networks", {"name": "revbr0", "config": {"ipv4.address": "none", "ipv6.address": "none"}})
    first.post("/1.0/network-acls", {"name": "acl", "ingress": [{"action": "drop", "state": "enabled"}]})
    for member in ("m2", "m3"):
        first.post(f"{volumes}?target={member}", {"name": "data"})
    note = {"config": {"user.note": "1"}}
    changes: dict[str, dict[str, Any]] = {
        "/1.0/projects/p": note,
        "/1.0/projects/default": {"description": "edited"},
        "/1.0/profiles/default?project=p": note,
        f"/1.0/certificates/{pair.fingerprint}": {"name": "renamed", "restricted": True, "projects": ["p"]},
        "/1.0/networks/revbr0?project=p": {"config": {"bridge.mtu": "1400"}},
        "/1.0/networks/revbr0?target=m2": {"config": {"bridge.external_interfaces": "absent0"}},
        "/1.0/network-acls/acl": note,
        "/1.0/storage-pools/default?project=p": note,
        f"{volumes}/data?target=m2": note,
        f"/1.0/cluster/members/{cluster.leader().name}": {"failure_domain": "rack", **note},
        "/1.0": {"config": {"images.auto_update_interval": "5"}},
        "/1.0?target=m3": {"config": {"maas.machine": "third"}},
    }
    for url, change in changes.items():
        before = first.get(url)
        first.patch(url, change)
        entry = last_update(first, url.removesuffix("?target=m3"))
        assert first.get(url) != before and entry == last_update(first), url
        revert(first, entry)
        assert first.get(url) == before, url
        assert last_update(first)["request"].endswith(f" (revert of {entry['id']})")
    assert not any(entry["revertible"] for entry in entries(first, f"{volumes}/data?target=m3"))


@pytest.mark.release
def test_revert_is_validated_and_refused_for_secrets(cluster: Cluster) -> None:
    first, url = cluster[1], "/1.0/profiles/validated?project=strict"
    first.post("/1.0/projects", {"name": "strict", "config": {"features.profiles": "true"}})
    first.post("/1.0/profiles?project=strict", {"name": "validated", "config": {"security.privileged": "true"}})
    first.put(url, {})
    first.patch("/1.0/projects/strict", {"config": {"restricted": "true"}})
    assert "rivileged" in refusal(first, last_update(first, url))[1]
    assert first.get(url)["config"] == {}

    first.patch("/1.0", {"config": {"core.trust_password": "another"}})
    secret = [entry for entry in entries(first) if entry["author"] == "unix:0"][-1]
    assert not secret["revertible"] and "core.trust_password is a secret" in refusal(first, secret)[1]
