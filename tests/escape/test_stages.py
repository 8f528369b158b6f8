"""Others look for the files of a container where the host has mounted them for its start."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.escape.conftest import Guest, Outside
from tests.harness.daemons import within

pytestmark = pytest.mark.slow


@pytest.fixture
def victim(guest: Guest, fingerprint: str) -> Iterator[Guest]:
    guest.server.post("/1.0/containers", {"name": "victim", "source": {"type": "image", "fingerprint": fingerprint}})
    yield Guest(guest.server, "victim")
    guest.server.lxc("delete", "--force", "victim", check=False)


@pytest.mark.parametrize("readonly", ["true", "false"])
def test_a_recursive_disk_brings_no_files_of_a_container_that_starts(
    guest: Guest, victim: Guest, outside: Outside, readonly: str
) -> None:
    """Root in a container chooses the moment by `reboot`. A read-only disk kept the other's files, whose start failed
    then: it ran on, and counted as stopped."""
    server, waits = guest.server, outside.path / "waits"
    hook = f"lxc.hook.pre-start = sh -c 'touch {waits}; while test -e {waits}; do sleep 0.05; done'"
    server.patch(victim.url, {"config": {"raw.lxc": hook}})
    host = {"type": "disk", "source": str(server.directory), "recursive": "true", "readonly": readonly}
    guest.plug(first=host | {"path": "/mnt"})
    with ThreadPoolExecutor() as threads:
        started = threads.submit(victim.power, "start")
        try:
            within(30, "its start waits", waits.exists)
            guest.power("start")
            guest.plug(plugged=host | {"path": "/srv"})
            seen = guest.run("ls -d /mnt/starts/victim/rootfs /srv/starts/victim/rootfs 2>/dev/null")[1]
        finally:
            waits.unlink(missing_ok=True)
    assert seen == ""
    started.result()
