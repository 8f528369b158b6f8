"""Live migration of containers between two servers with CRIU."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.harness.daemons import Daemon, within
from tests.harness.live_migration import counter, pair
from tests.harness.namespaces import run
from tests.harness.servers import host_of
from tests.harness.workloads.criu_counter import Counter, requires_criu

__all__ = ["counter", "pair"]

pytestmark = [pytest.mark.slow, pytest.mark.lab, requires_criu]


@pytest.mark.release
@pytest.mark.parametrize("mode", ["pull", "push", "relay"])
def test_live_migration_resumes_processes(pair: tuple[Daemon, Daemon], counter: Counter, mode: str) -> None:
    reached = counter.count()
    pair[0].lxc("move", "this:c", "other:c", "--mode", mode, timeout=400)
    assert pair[0].get("/1.0/containers") == []
    present = Counter(pair[1], "c")
    assert present.status_and_stateful() == ("Running", False)
    present.wait_until_past(reached)
    assert present.run("wget -qO- http://127.0.0.1:7000/count") == 0


@pytest.mark.release
def test_source_crash_keeps_container_and_deletes_checkpoint(pair: tuple[Daemon, Daemon], counter: Counter) -> None:
    one = pair[0]
    leaving = one.directory / "devices/c/leaving/final"
    with ThreadPoolExecutor() as pool:
        moved = pool.submit(partial(one.lxc, "move", "this:c", "other:c", check=False, timeout=400))
        within(60, "the checkpoint is written", (leaving / "inventory.img").exists)
        one.kill()
        one.start().wait_ready()
        assert moved.result().returncode != 0
    counter.wait_until_past(counter.count())
    assert counter.status_and_stateful() == ("Running", False)
    within(20, "the checkpoint is deleted", lambda: not leaving.exists())


@pytest.mark.release
def test_container_resumes_on_source_when_restore_fails(pair: tuple[Daemon, Daemon], counter: Counter) -> None:
    one, other = pair
    isolated = "security.idmap.isolated=true"
    for changed, message in [("user.none=", "Missing parent 'br9'"), (isolated, "the ID map on the source server")]:
        run(*host_of(one).enter, "ip", "link", "add", "br9", "type", "bridge", check=False)
        nic = {"eth0": {"type": "nic", "nictype": "bridged", "parent": "br9" if "none" in changed else "lxdbr0"}}
        one.patch(counter.url, {"devices": nic})
        with pytest.raises(AssertionError, match=message):
            one.lxc("copy", "this:c", "other:c", "--config", changed, timeout=400)
        assert other.get("/1.0/containers") == []
        assert not (other.directory / "storage-pools/default/containers/c").exists()
        counter.wait_until_past(counter.count())
        assert counter.status_and_stateful() == ("Running", False)
    assert counter.run("wget -qO- http://127.0.0.1:7000/count") == 0


@pytest.mark.release
def test_stateful_snapshot_survives_migration(pair: tuple[Daemon, Daemon], counter: Counter) -> None:
    one, other = pair
    one.call("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    counter.wait_until_past(counter.count() + 20)
    one.lxc("copy", "this:c", "other:c", "--stateless", timeout=400)
    assert other.get(f"{counter.url}/snapshots/s")["stateful"] is False
    assert not (other.directory / "storage-pools/default/snapshots/c/s/state").exists()
    other.lxc("delete", "c")
    with pytest.raises(AssertionError, match="Cannot migrate the processes of snapshot s: the ID map"):
        one.lxc("copy", "this:c", "other:c", "--config", "security.idmap.isolated=true", timeout=400)

    reached = counter.count()
    one.lxc("move", "this:c", "other:c", timeout=400)
    present = Counter(other, "c")
    present.wait_until_past(reached)
    assert other.get(f"{present.url}/snapshots/s")["stateful"] is True
    other.lxc("restore", "c", "s", "--stateful", timeout=400)
    assert 3 < present.count() < reached
    present.wait_until_past(present.count())
