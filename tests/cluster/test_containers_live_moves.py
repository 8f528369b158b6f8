"""Containers that move to another member while they run, with CRIU."""

import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from signal import SIGCONT, SIGSTOP

import psutil
import pytest

from tests.cluster.conftest import BRIDGE, POOL, PREFIX, PROFILE, host_of
from tests.harness.counter import Counter, can, can_track
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.namespaces import run

pytestmark = [pytest.mark.slow, pytest.mark.lab, can]


BRIDGED = {"type": "nic", "nictype": "bridged", "parent": "br9", "name": "eth0"}
"""In a bridge that the first member has alone."""


FAST = {"name": "fast", "driver": "btrfs", "config": {"size": "1GiB"}}
ON_BTRFS = {"devices": {"root": {"type": "disk", "path": "/", "pool": "fast"}}}


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Cluster]:
    """Two members: a third one takes the emulated processors of the lab too much time."""
    made = Cluster(directory / "c", 2, PREFIX + "c")
    try:
        made.start().form(storage_pools=[POOL, FAST], networks=[BRIDGE], profiles=[PROFILE])
        run(*host_of(made[1]).enter, "ip", "link", "add", "br9", "type", "bridge")
        yield made
    finally:
        made.stop()


@pytest.fixture
def counter(cluster: Cluster, cluster_fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Counter]:
    """A container that counts on the first member, asked through the second, with the fields of the parameter."""
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[2].post("/1.0/containers?target=m1", {"name": "c", "source": source, **request.param})
    made = Counter(cluster[2], "c")
    made.start()
    yield made
    cluster[2].lxc("delete", "--force", "c")


def has_missed_nothing(counter: Counter) -> bool:
    """Whether each number is there once in the file that the counter holds open."""
    numbers = counter.api.request("GET", f"{counter.url}/files?path=/root/all")[2].split()
    return [int(number) for number in numbers] == list(range(1, len(numbers) + 1))


def where(counter: Counter) -> tuple[str, str]:
    found = counter.api.get(counter.url)
    return found["location"], found["status"]


PRIVILEGED = {"config": {"security.privileged": "true"}}
ADDRESS = "10.95.0.77"


def shown_at(member: Daemon) -> int:
    """What the container answers on the network of a member's bridge."""
    return int(run(*host_of(member).enter, "curl", "-sm", "5", f"http://{ADDRESS}:7000/count", check=False) or 0)


@pytest.mark.extension("container_snapshot_stateful_migration")
@pytest.mark.parametrize("counter", [{}, PRIVILEGED], ids=["unprivileged", "privileged"], indirect=True)
def test_processes_move_to_another_member_and_their_snapshots_too(cluster: Cluster, counter: Counter) -> None:
    assert counter.run(f"ip addr add {ADDRESS}/24 dev eth0 && ip link set eth0 up") == 0
    # The container of the test before had this address, and another MAC.
    run(*host_of(cluster[1]).enter, "ip", "neigh", "flush", "to", ADDRESS, check=False)
    within(10, "it answers from the network", lambda: shown_at(cluster[1]) > 0)
    counter.api.ask("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    reached = counter.count()
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    counter.goes_on_from(reached)
    assert has_missed_nothing(counter)
    within(10, "it answers from the other member's network", lambda: shown_at(cluster[2]) > reached)
    assert not (cluster[1].directory / "storage-pools/default/containers/c").exists()
    later = counter.count()
    counter.api.ask("PUT", counter.url, {"restore": "s", "stateful": True}, timeout=300)
    assert 3 < counter.count() < later
    counter.goes_on_from(counter.count())
    cluster[2].lxc("move", "c", "--target", "m1", timeout=400)
    assert where(counter) == ("m1", "Running")
    counter.goes_on_from(counter.count())
    within(10, "it answers where it was at first", lambda: shown_at(cluster[1]) > 0)


@pytest.mark.parametrize("counter", [{}, ON_BTRFS], ids=["files", "streams"], indirect=True)
def test_a_copy_on_another_member_has_the_processes_of_its_snapshots(cluster: Cluster, counter: Counter) -> None:
    counter.api.ask("POST", f"{counter.url}/snapshots", {"name": "s", "stateful": True}, timeout=300)
    counter.goes_on_from(counter.count() + 20)
    cluster[2].lxc("copy", "c", "d", "--target", "m2", timeout=400)
    copy = Counter(cluster[2], "d")
    try:
        assert where(copy) == ("m2", "Stopped")
        copy.api.ask("PUT", copy.url, {"restore": "s", "stateful": True}, timeout=300)
        assert 3 < copy.count() < counter.count()
        copy.goes_on_from(copy.count())
    finally:
        cluster[2].lxc("delete", "--force", "d")


PRECOPY = {"config": {"migration.incremental.memory": "true", "migration.incremental.memory.iterations": "3"}}


@can_track
@pytest.mark.extension("migration_pre_copy")
@pytest.mark.parametrize("counter", [PRECOPY], ids=["unprivileged"], indirect=True)
def test_memory_is_written_while_the_container_runs(cluster: Cluster, counter: Counter) -> None:
    reached = counter.count()
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    counter.goes_on_from(reached)
    assert has_missed_nothing(counter)
    (found,) = re.findall(r"memory was written in rounds .*pages=\[(.*?)\]", cluster[1].output())
    *rounds, last = (int(number) for number in found.split(", "))
    assert len(rounds) >= 2 and rounds[0] > 1000 and last < rounds[0] / 4


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_processes_do_nothing_before_it_is_known_whose_they_are(cluster: Cluster, counter: Counter) -> None:
    files = cluster[2].directory / "storage-pools/default/containers/c"
    _status, move, _body = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})
    within(60, "they are restored", (files / "state/restore.log").exists)
    cluster[1].signal(SIGSTOP)  # Nothing can be decided now.
    try:
        within(60, "they are there", lambda: not (files / "state").exists())
        reached = (files / "rootfs/root/count").read_text()
        time.sleep(2)
        assert (files / "rootfs/root/count").read_text() == reached
    finally:
        cluster[1].signal(SIGCONT)
    cluster[1].get(f"{move['location']}/wait")  # Either end is right.
    within(60, "it is known where they are", lambda: where(counter)[1] == "Running")
    counter.goes_on_from(int(reached))
    assert has_missed_nothing(counter)


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_a_container_that_holds_its_move_up_can_be_stopped(
    cluster: Cluster, counter: Counter, cluster_fingerprint: str
) -> None:
    """As its root can: rsync waits for ever at a file that becomes a pipe."""
    counter.api.ask("POST", f"{counter.url}/files?path=/root/large", os.urandom(100 << 20))
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    within(30, "its files are sent", lambda: hold(cluster[1], lambda one: one.name() == "rsync"))
    counter.change("stop", force=True)
    assert "stopped by force" in cluster[1].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m1", "Stopped")
    cluster[2].lxc("delete", "c")
    source = {"type": "image", "fingerprint": cluster_fingerprint}
    cluster[2].post("/1.0/containers?target=m1", {"name": "c", "source": source})
    cluster[2].lxc("move", "c", "--target", "m2")  # What has come of the one before is in nobody's way.


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_a_container_that_holds_criu_up_can_be_stopped(cluster: Cluster, counter: Counter) -> None:
    """As its root can: CRIU asks for the state of open files, also of those that a process of the container serves.
    With that process CRIU's question ends."""
    init = psutil.Process(counter.api.get(f"{counter.url}/state")["pid"])
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    criu = within(30, "its processes are written", lambda: hold(cluster[1], lambda one: "dump" in one.cmdline()))
    try:
        stop = counter.api.request("PUT", f"{counter.url}/state", {"action": "stop", "force": True})[1]
        within(20, "they are killed", lambda: not init.is_running() or init.status() == psutil.STATUS_ZOMBIE)
    finally:
        criu.resume()
    assert counter.api.get(f"{stop['location']}/wait")["err"] == ""
    assert "CRIU cannot checkpoint" in cluster[1].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m1", "Stopped")


def hold(member: Daemon, is_it: Callable[[psutil.Process], bool]) -> psutil.Process | None:
    """Stops a program that a member has started, once it runs."""
    assert member.process
    for process in psutil.Process(member.process.pid).children(recursive=True):
        with suppress(psutil.Error):
            if is_it(process):
                process.suspend()
                return process
    return None


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_files_that_came_before_a_crash_are_not_built_upon(cluster: Cluster, counter: Counter) -> None:
    """They may not have been on the disk then, and are not sent again."""
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    move = counter.api.request("POST", f"{counter.url}?target=m1", {"name": "c", "migration": True})[1]
    dumped = cluster[2].directory / "storage-pools/default/containers/c/state/dump.log"
    within(60, "its files are there, and its processes stand still", dumped.exists)
    daemon = process_of(cluster[2])
    daemon.suspend()
    try:
        cluster[1].kill()
        cluster[1].start()
        curl = (*host_of(cluster[1]).enter, "curl", "-sk", f"https://{cluster[1].address}/1.0")
        within(30, "others can reach it", lambda: run(*curl, check=False))
    finally:
        daemon.resume()
    assert "was started anew" in cluster[2].get(f"{move['location']}/wait")["err"]
    assert where(counter) == ("m2", "Running")
    counter.goes_on_from(counter.count())
    left = cluster[1].directory / "storage-pools/default/containers/c"
    within(10, "nothing is left of it there", lambda: not left.exists())


def process_of(member: Daemon) -> psutil.Process:
    assert member.process
    return psutil.Process(member.process.pid)


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_client_sees_why_the_source_could_not_send_files(cluster: Cluster, counter: Counter) -> None:
    """rsync cannot send a path that is longer than PATH_MAX."""
    nest = f"for level in $(seq 25); do mkdir up && mv deep up/{'x' * 200} && mv up deep; done"
    assert counter.run(f"cd /root && mkdir deep && {nest}") == 0
    with pytest.raises(ApiError, match=r"(?s)On the source member: sending .*rsync.*On the target member: "):
        counter.api.ask("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True}, timeout=400)
    assert where(counter) == ("m1", "Running")
    left = cluster[2].directory / "storage-pools/default/containers/c"
    within(30, "the target has deleted its partial copy", lambda: not left.exists())


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_processes_go_on_when_the_other_member_falls_silent(cluster: Cluster, counter: Counter) -> None:
    move = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})[1]
    there, here = (cluster[number].directory / "storage-pools/default/containers/c" for number in (2, 1))
    within(60, "they are restored there", (there / "state/restore.log").exists)
    daemon, count = process_of(cluster[2]), here / "rootfs/root/count"
    daemon.suspend()
    try:
        reached = count.read_text()
        within(20, "they go on here", lambda: count.read_text() != reached)
    finally:
        daemon.resume()
    assert "m2 is not heard any more" in cluster[1].get(f"{move['location']}/wait")["err"]
    within(20, "the other member knows it", lambda: where(counter) == ("m1", "Running"))
    assert has_missed_nothing(counter)
    within(30, "nothing is left of it there", lambda: not there.exists())


@pytest.mark.parametrize("counter", [{}], ids=["unprivileged"], indirect=True)
def test_a_daemon_that_dies_while_processes_stand_still_finds_them_running(cluster: Cluster, counter: Counter) -> None:
    status, _headers, _data = counter.api.request("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True})
    assert status == 202
    pool = "storage-pools/default/containers/c"
    dumped = cluster[1].directory / pool / "state/dump.log"
    within(60, "their state is written", dumped.exists)
    cluster[1].kill()
    cluster[1].start().wait_ready()
    within(30, "it is known where it is", lambda: where(counter) == ("m1", "Running"))
    counter.goes_on_from(counter.count())
    assert has_missed_nothing(counter)
    within(30, "nothing is left of it there", lambda: not (cluster[2].directory / pool).exists())
    cluster[2].lxc("move", "c", "--target", "m2", timeout=400)
    assert where(counter) == ("m2", "Running")
    assert has_missed_nothing(counter)


@pytest.mark.parametrize("counter", [{"devices": {"eth0": BRIDGED}}], ids=["unprivileged"], indirect=True)
def test_processes_go_on_where_they_are_when_they_cannot_move(cluster: Cluster, counter: Counter) -> None:
    """Their state is written and sent; the other member lacks the bridge that they need."""
    for _try in range(2):  # The second one begins before the other member has removed all of the first.
        with pytest.raises(ApiError, match="Missing parent 'br9'"):
            counter.api.ask("POST", f"{counter.url}?target=m2", {"name": "c", "migration": True}, timeout=400)
    assert where(counter) == ("m1", "Running")
    counter.goes_on_from(counter.count())
    assert has_missed_nothing(counter)
    assert counter.run("wget -qO- http://127.0.0.1:7000/count") == 0
    left = cluster[2].directory / "storage-pools/default/containers/c"
    within(10, "nothing is left of it there", lambda: not left.exists())
    with pytest.raises(ApiError, match="Container is running. Stop it first"):
        counter.api.post(f"{counter.url}?target=m2", {"name": "c", "migration": True, "live": False})
    with pytest.raises(ApiError, match='source "c" and target "d" name be identical'):
        counter.api.post(f"{counter.url}?target=m2", {"name": "d", "migration": True})
