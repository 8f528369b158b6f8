"""The devlxd API (/dev/lxd/sock) gives a container its own data and no other container's."""

import hashlib
import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.harness import devlxd_client
from tests.harness.containers import RunningContainer
from tests.harness.daemons import Cluster, within

pytestmark = pytest.mark.slow

ABOUT = {"state": "Started", "api_version": "1.0", "instance_type": "container", "location": "m1"}


@pytest.fixture(scope="module")
def fingerprint(cluster: Cluster, image: bytes) -> str:
    """The busybox image, stored only on the third member."""
    result: str = cluster[3].call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    return result


class Guest(RunningContainer):
    """A container with a devlxd client."""

    @property
    def pid(self) -> int:
        result: int = self.api.get(f"{self.url}/state")["pid"]
        return result

    @property
    def root(self) -> int:
        """The host UID of container root."""
        return int(Path(f"/proc/{self.pid}/uid_map").read_text().split()[1])

    def ask(self, path: str, uid: int = 0) -> tuple[int, bytes]:
        """Send a devlxd request as the container user `uid` and return the status and body."""
        return devlxd_client.get(self.pid, path, self.root + uid)

    def read(self, path: str) -> Any:
        status, body = self.ask(path)
        assert status == 200, body
        return json.loads(body)

    def configure(self, **config: str) -> None:
        self.api.patch(self.url, {"config": {key.replace("_", "."): value for key, value in config.items()}})

    def has_socket(self) -> bool:
        return Path(f"/proc/{self.pid}/root/dev/lxd/sock").exists()


Make = Callable[..., Guest]


@pytest.fixture
def make(cluster: Cluster, fingerprint: str) -> Iterator[Make]:
    """A factory of running containers, which are deleted afterwards."""
    created: list[Guest] = []

    def create(**config: str) -> Guest:
        box = Guest(cluster, f"guest-{len(created)}")
        created.append(box)
        body = {"name": box.name, "source": {"type": "image", "fingerprint": fingerprint}}
        config = {key.replace("_", "."): value for key, value in config.items()}
        box.api.post("/1.0/containers?target=m1", body | {"config": config})
        box.api.put(f"{box.url}/state", {"action": "start"})
        return box

    yield create
    for box in created:
        box.api.lxc("delete", "--force", box.name, check=False)


@pytest.mark.parametrize("privileged", ["false", "true"], ids=["unprivileged", "privileged"])
def test_container_reads_its_own_config(make: Make, privileged: str) -> None:
    box = make(user_a="1", user_b="two words", **{"user_meta-data": "extra: yes", "security_privileged": privileged})
    assert box.read("/") == ["/1.0"]
    assert box.read("/1.0") == ABOUT
    assert box.read("/1.0/config") == ["/1.0/config/user.a", "/1.0/config/user.b", "/1.0/config/user.meta-data"]
    assert box.ask("/1.0/config/user.b") == (200, b"two words")
    instance_id = box.api.get(box.url)["config"]["volatile.cloud-init.instance-id"]
    expected = f"#cloud-config\ninstance-id: {instance_id}\nlocal-hostname: {box.name}\nextra: yes"
    assert box.ask("/1.0/meta-data") == (200, expected.encode())
    assert box.ask("/1.0/config/user.none") == (404, b"not found\n")
    assert box.ask("/1.0/config/volatile.idmap.base") == (403, b"not authorized\n")
    assert box.ask("/1.0/containers") == (404, b"not found\n")


@pytest.mark.extension("cloud_init_ssh_keys")
def test_ssh_key_reaches_cloud_init_with_a_new_instance_id(make: Make) -> None:
    box = make()
    before = box.ask("/1.0/meta-data")
    box.configure(**{"cloud-init.ssh-keys.laptop": "bob:ssh-ed25519 AAAAC3"})
    assert box.ask("/1.0/meta-data") != before
    assert "/1.0/config/cloud-init.vendor-data" in json.loads(box.ask("/1.0/config")[1])
    users = yaml.safe_load(box.ask("/1.0/config/cloud-init.vendor-data")[1])["users"]
    assert users == ["default", {"name": "bob", "ssh_authorized_keys": ["ssh-ed25519 AAAAC3"]}]


@pytest.mark.extension("cloud_init")
def test_container_reads_cloud_init_keys_and_devices(make: Make) -> None:
    keys = {f"cloud-init.{name}": f"# {name}\n" for name in ("network-config", "user-data", "vendor-data")}
    box = make(**keys)
    assert box.read("/1.0/config") == [f"/1.0/config/{key}" for key in keys]
    for key, value in keys.items():
        assert box.ask(f"/1.0/config/{key}") == (200, value.encode())
    assert box.ask("/1.0/config/cloud-init.none")[0] == 404
    info = box.api.get(box.url)
    nic = info["expanded_devices"]["eth0"] | {"hwaddr": info["config"]["volatile.eth0.hwaddr"]}
    assert box.read("/1.0/devices") == info["expanded_devices"] | {"eth0": nic}

    before = box.ask("/1.0/meta-data")
    box.configure(**{"cloud-init.user-data": "other"})
    assert box.ask("/1.0/meta-data") != before
    # Containers from old LXD versions have no ID either. Theirs must stay the name, or cloud-init would run again.
    box.api.lxc("config", "unset", box.name, "volatile.cloud-init.instance-id")
    assert f"\ninstance-id: {box.name}\n".encode() in box.ask("/1.0/meta-data")[1]


@pytest.mark.extension("restrict_devlxd")
def test_devlxd_serves_only_root_of_its_own_container(make: Make) -> None:
    one, other = make(user_a="one"), make(user_a="other")
    assert one.ask("/1.0/config/user.a") == (200, b"one") and other.ask("/1.0/config/user.a") == (200, b"other")
    assert one.ask("/1.0", uid=1000) == (401, b"Access denied for non-root user\n")
    # Host root is not container root, and a container sees only its own socket.
    assert devlxd_client.get(one.pid, "/1.0", 0)[0] == 401
    assert one.api.lxc("exec", "-T", one.name, "--", "ls", "/dev/lxd").stdout == b"sock\n"
    assert one.api.lxc("exec", "-T", one.name, "--", "rm", "/dev/lxd/sock", check=False).returncode != 0


@pytest.mark.release
@pytest.mark.parametrize(
    ("request_line", "status"),
    [
        (b"GET //[ HTTP/1.1", 404),
        (b"GET ? HTTP/1.1", 404),
        (b"GET /\xff HTTP/1.1", 400),
        (b"no HTTP at all", 400),
        (b"GET /1.0/events HTTP/1.1\r\nUpgrade: websocket", 400),
        (b"GET /1.0/events?" + b"a&" * 1000 + b" HTTP/1.1\r\nUpgrade: websocket", 400),
    ],
)
def test_malformed_request_is_rejected_without_traceback(make: Make, request_line: bytes, status: int) -> None:
    box = make()
    before = box.holder.output()
    response = devlxd_client.send(box.pid, box.root, request_line + b"\r\nHost: l\r\n\r\n")
    assert response.startswith(b"HTTP/1.1 %d " % status), response
    assert "Traceback" not in box.holder.output()[len(before) :]


@pytest.mark.release
def test_non_root_connections_cannot_lock_out_root(make: Make) -> None:
    box = make(user_a="1")
    with devlxd_client.hold(box.pid, box.root + 1000, 100):
        assert box.ask("/1.0/config/user.a") == (200, b"1")
    assert box.ask("/1.0", uid=1000)[0] == 401


@pytest.mark.extension("restrict_devlxd")
def test_security_devlxd_toggles_socket(make: Make) -> None:
    box = make()
    assert box.has_socket()
    box.configure(security_devlxd="false")
    assert not box.has_socket() and not Path(f"/proc/{box.pid}/root/dev/lxd").exists()
    box.api.put(f"{box.url}/state", {"action": "restart", "force": True})
    assert not box.has_socket()
    box.configure(security_devlxd="true")
    assert box.read("/1.0") == ABOUT


@pytest.mark.release
def test_devlxd_responds_after_daemon_restart(make: Make, cluster: Cluster) -> None:
    box = make(user_a="1")
    cluster[1].kill()
    cluster[1].start().wait_ready()
    within(10, "devlxd responds", lambda: box.ask("/1.0/config/user.a") == (200, b"1"))


@pytest.mark.extension("devlxd_events")
@pytest.mark.parametrize("websocket", [True, False], ids=["websocket", "stream"])
def test_config_and_device_changes_emit_events(make: Make, websocket: bool) -> None:
    box = make(user_a="1")
    listen = partial(devlxd_client.listen, box.pid, box.root, websocket=websocket)
    with listen() as events, listen("?type=device") as devices:
        box.configure(user_a="2", limits_processes="100")
        event = next(events)
        assert event["type"] == "config" and "T" in event["timestamp"]
        assert event["metadata"] == {"key": "user.a", "old_value": "1", "value": "2"}
        zero = {"type": "unix-char", "source": "/dev/zero", "path": "/dev/zz"}
        box.api.patch(box.url, {"devices": {"zz": zero}})
        nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"}
        box.api.patch(box.url, {"devices": {"zz": {"type": "none"}, "eth0": nic | {"limits.ingress": "1Mbit"}}})
        for listener in (events, devices):
            result = [next(listener)["metadata"] for _ in range(3)]
            assert result[0] == {"action": "added", "name": "zz", "config": zero}
            assert ("removed", "zz") in {(one["action"], one["name"]) for one in result}
            updated = next(one for one in result if one["action"] == "updated")
            assert updated["name"] == "eth0" and updated["config"]["limits.ingress"] == "1Mbit"


@pytest.mark.release
def test_profile_change_emits_event(make: Make, cluster: Cluster) -> None:
    box = make()
    info = cluster[3].get("/1.0/profiles/default")
    body = {key: info[key] for key in ("config", "devices", "description")}
    try:
        with devlxd_client.listen(box.pid, box.root) as events:
            cluster[3].put("/1.0/profiles/default", body | {"config": {"user.p": "x"}})
            assert next(events)["metadata"] == {"key": "user.p", "old_value": "", "value": "x"}
    finally:
        cluster[3].put("/1.0/profiles/default", body)


@pytest.mark.extension("devlxd_images")
def test_public_image_export_requires_devlxd_images(make: Make, cluster: Cluster, fingerprint: str) -> None:
    box = make()
    path = f"/1.0/images/{fingerprint}/export"
    assert box.ask(path) == (403, b"not authorized\n")
    box.configure(security_devlxd_images="true")
    assert box.ask(path) == (404, b"not found\n")
    info = cluster[2].get(f"/1.0/images/{fingerprint}")
    cluster[2].put(f"/1.0/images/{fingerprint}", {"public": True, "properties": info["properties"]})
    status, body = box.ask(path)
    assert status == 200 and hashlib.sha256(body).hexdigest() == fingerprint
    assert box.ask(f"/1.0/images/{fingerprint[:12]}/export")[0] == 404


@pytest.mark.release
def test_incus_names_of_the_keys_apply_and_false_wins(make: Make) -> None:
    box = make()
    path = f"/1.0/images/{'0' * 64}/export"
    box.configure(security_guestapi_images="true")
    assert box.ask(path)[0] == 404
    box.configure(security_devlxd_images="false")
    assert box.ask(path)[0] == 403
    socket_path = Path(f"/proc/{box.pid}/root/dev/lxd/sock")
    assert socket_path.exists()
    box.configure(security_devlxd="true", security_guestapi="false")
    assert not socket_path.exists()


@pytest.mark.extension("instance_ready_state")
def test_guest_reports_readiness_until_it_restarts(make: Make) -> None:
    guest = make()

    def report(body: str, uid: int = 0) -> int:
        request = f"PATCH /1.0 HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        return int(devlxd_client.send(guest.pid, guest.root + uid, request.encode()).split()[1])

    def statuses() -> set[tuple[str, int]]:
        objects = [guest.api.get(f"/1.0/instances/{guest.name}{path}") for path in ("", "/state")]
        return {(one["status"], one["status_code"]) for one in objects}

    assert (report('{"state": "Ready"}', uid=1000), report('{"state": "Gone"}'), report("{")) == (401, 400, 400)
    assert statuses() == {("Running", 103)}
    assert report('{"state": "Ready"}') == 200
    assert (statuses(), guest.read("/1.0")["state"]) == ({("Ready", 113)}, "Ready")
    assert report('{"state": "Started"}') == 200
    assert statuses() == {("Running", 103)}
    report('{"state": "Ready"}')
    first_start = guest.api.get(guest.url)["last_used_at"]
    guest.api.lxc("exec", guest.name, "--", "reboot", "-n", "-f", check=False)
    # The new PID is visible before the start is committed.
    within(30, "the reboot is recorded", lambda: guest.api.get(guest.url)["last_used_at"] != first_start)
    assert statuses() == {("Running", 103)}
