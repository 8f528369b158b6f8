"""Instance management does not depend on containers: a second driver runs beside the LXC driver."""

import os
import signal
from collections.abc import Iterator

import pytest

from lxdnode.drivers.linux.process import Process
from lxdnode.drivers.storage import block_volume_files
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.programs import patched_daemon, process_driver
from tests.harness.vms import configure_host

pytestmark = pytest.mark.slow
INSTANCES = "/1.0/instances"
GUEST = f"{INSTANCES}/guest"
CONTAINER = f"{INSTANCES}/c1"
VM = "virtual-machine"


def restart(server: Daemon) -> None:
    server.kill()
    server.start().wait_ready()


@pytest.fixture(scope="module", autouse=True)
def second_driver(server: Daemon) -> None:
    server.program = patched_daemon(process_driver.register)
    restart(server)
    configure_host(server)


@pytest.fixture
def api(server: Daemon) -> Iterator[Daemon]:
    """A server with the stopped instance `guest` of the second driver."""
    server.post(INSTANCES, {"name": "guest", "type": VM, "source": {"type": "none"}})
    yield server
    for name in ("guest", "copy", "c1"):
        server.lxc("delete", "--force", name, check=False)


def test_instance_without_rootfs_runs_beside_a_container(api: Daemon, fingerprint: str) -> None:
    api.post(INSTANCES, {"name": "c1", "source": {"type": "image", "fingerprint": fingerprint}})
    api.lxc("start", "guest", "c1")
    (disk,) = api.directory.glob(f"storage-pools/*/containers/guest/{block_volume_files.FILE}")
    assert not disk.with_name("rootfs").exists()
    assert not [key for key in api.get(GUEST)["config"] if "idmap" in key]
    assert api.get(f"{INSTANCES}?instance-type={VM}") == [GUEST]
    assert api.get("/1.0/containers") == ["/1.0/containers/c1"]
    api.patch(GUEST, {"config": {"user.memory": "42"}})
    assert api.get(f"{GUEST}/state")["memory"]["usage"] == 42
    # The root directory of the guest's process is the host's.
    with pytest.raises(ApiError, match=process_driver.NO_AGENT):
        api.get(f"{GUEST}/files?path=/etc")
    with pytest.raises(ApiError, match="cannot be saved"):
        api.put(f"{GUEST}/state", {"action": "stop", "stateful": True})

    container_pid = api.get(f"{CONTAINER}/state")["pid"]
    guest = Process.open(api.get(f"{GUEST}/state")["pid"])
    assert guest
    restart(api)
    assert [(one["type"], one["status"], one["state"]["pid"]) for one in api.get(f"{INSTANCES}?recursion=2")] == [
        ("container", "Running", container_pid),
        (VM, "Running", guest.pid),
    ]
    api.lxc("stop", "guest")
    assert api.get(GUEST)["status"] == "Stopped" and not guest.alive
    api.lxc("start", "guest")
    pid = api.get(f"{GUEST}/state")["pid"]
    assert pid > 0
    os.kill(pid, signal.SIGKILL)
    within(30, "the exit is recorded", lambda: api.get(GUEST)["status"] == "Stopped")
    api.lxc("delete", "guest")
    assert api.get(INSTANCES) == [CONTAINER] and not disk.parent.exists()
    api.lxc("exec", "c1", "--", "true")


def test_type_is_inherited_and_limits_sources_and_devices(api: Daemon, fingerprint: str) -> None:
    api.post(INSTANCES, {"name": "copy", "source": {"type": "copy", "source": "guest"}})
    assert api.get(f"{INSTANCES}/copy")["type"] == VM
    with pytest.raises(ApiError, match="doesn't match instance type"):
        api.post(INSTANCES, {"name": "c1", "type": VM, "source": {"type": "image", "fingerprint": fingerprint}})
    with pytest.raises(ApiError, match="doesn't match instance type"):
        api.post(f"{GUEST}/rebuild", {"source": {"type": "image", "fingerprint": fingerprint}})
    with pytest.raises(ApiError, match="cannot have a unix-char device"):
        api.patch(GUEST, {"devices": {"null": {"type": "unix-char", "path": "/dev/null"}}})
