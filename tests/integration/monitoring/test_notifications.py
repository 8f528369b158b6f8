"""Notifications of a cluster of three, to a real web server and a real mail server."""

import signal
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness import offsite
from tests.harness.containers import ContainerFactory
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.metrics import scrape
from tests.harness.namespaces import run
from tests.harness.receivers import PASSWORD, USER, Receivers, receivers
from tests.harness.servers import POOL, PREFIX, host_of

pytestmark = pytest.mark.slow

CHANNELS = "/1.0/notification-channels"
PROMPT = {"interval": "0", "resolved.delay": "0"}
ORPHAN = "Orphaned volume"
OFFLINE = "Offline cluster member"
NO_QUORUM = "Cluster has no quorum"
FAILED = "Background task failed"
UNDELIVERED = "Notifications are not delivered"


@pytest.fixture(scope="module")
def remote(cluster: Cluster, directory: Path) -> Iterator[Receivers]:
    # An election on a busy host must end within this time, or it is reported as a loss of quorum.
    cluster[1].patch("/1.0", {"config": {"cluster.offline_threshold": "8"}})
    with receivers(directory / "receivers", cluster.switch.up(4)[3]) as running:
        yield running


@pytest.fixture(autouse=True)
def remove_channels(cluster: Cluster) -> Iterator[None]:
    yield
    for url in cluster[1].get(CHANNELS):
        cluster[1].delete(url)


def add_webhook(member: Daemon, remote: Receivers, name: str) -> None:
    member.post(CHANNELS, {"name": name, "type": "webhook", "config": {"webhook.url": remote.url(name), **PROMPT}})


def findings(member: Daemon, type: str) -> list[Any]:
    return [one for one in member.get("/internal/doctor")["findings"] if one["type"] == type]


@contextmanager
def orphan(member: Daemon, name: str) -> Iterator[None]:
    """Give a member a warning of its own, and have it run its checks."""
    volume = member.directory / f"storage-pools/default/custom/default_{name}"
    volume.mkdir(parents=True)
    within(30, "the finding", lambda: name in str(findings(member, ORPHAN)))
    yield
    volume.rmdir()
    within(30, "its end", lambda: name not in str(findings(member, ORPHAN)))


def wait_until_recorded(member: Daemon, type: str, count: int) -> None:
    """Wait until the database says that problems were sent. A leader that dies earlier causes a repetition."""

    def is_recorded() -> bool:
        changes = [change for entry in member.get("/internal/history")["entries"] for change in entry["changes"]]
        records = {one["key"]: one["after"] for one in changes if one["key"].startswith("notification-problems/")}
        current = [one for one in records.values() if one and one["type"] == type and not one["ended_at"]]
        return sum(bool(one["sent"]) for one in current) == count

    within(30, "the delivery is recorded", is_recorded)


def assert_no_secret(cluster: Cluster) -> None:
    paths = (
        f"{CHANNELS}?recursion=1",
        "/internal/history",
        "/1.0/history",
        "/1.0/warnings?recursion=1",
        "/1.0/metrics",
    )
    for path in paths:
        assert b"s3cret" not in cluster[2].request("GET", path)[2], path
    for member in cluster.members:
        assert "s3cret" not in member.output()


def test_webhook_is_tested_from_the_leader_or_a_chosen_member(cluster: Cluster, remote: Receivers) -> None:
    member = cluster[2]
    url = remote.url("hook", "https")
    refused = member.command("notification", "add", "hook", "webhook", f"webhook.url={url}", check=False)
    assert b"Other users can see" in refused.stderr
    ignore = "ignore=" + ",".join({one["type"] for one in member.get("/1.0/warnings?recursion=1")})
    keys = ("label=<prod>", "webhook.authorization=-", ignore)
    member.command("notification", "add", "hook", "webhook", *keys, stdin=f"{url}\nBearer s3cret\n".encode())
    with pytest.raises(ApiError, match="certificate is not trusted"):
        member.post(f"{CHANNELS}/hook/test", {})

    shown = member.get(f"{CHANNELS}/hook")
    assert shown["config"]["webhook.url"] == "(hidden)"
    member.put(f"{CHANNELS}/hook", shown | {"config": shown["config"] | {"certificate": remote.certificate}})
    member.command("notification", "test")
    member.post(f"{CHANNELS}/hook/test?target=m3", {})
    assert [one["sender"] for one in remote.items("hook", "Test message")] == [cluster.leader().name, "m3"]
    message = next(one for one in remote.messages("hook") if one["body"]["title"] == "[<prod>] Test message")
    assert message["headers"]["authorization"] == "Bearer s3cret"
    assert message["body"]["text"].startswith("[&lt;prod&gt;] Test message\n\nLOW on m")

    member.patch(f"{CHANNELS}/hook", {"config": {"webhook.format": "text"}})
    member.post(f"{CHANNELS}/hook/test", {})
    assert ["text"] in [list(one["body"]) for one in remote.messages("hook")]
    closed = f"https://{remote.address}:81/s3cret"
    member.patch(f"{CHANNELS}/hook", {"config": {"webhook.url": closed}})
    failed = member.command("notification", "test", "hook", check=False)
    assert failed.returncode == 1
    assert failed.stderr.endswith(b'"hook": the webhook\'s server refused the connection\n')
    assert_no_secret(cluster)


@pytest.mark.parametrize("security", ["starttls", "tls"])
@pytest.mark.ci_cases("starttls")
def test_email_needs_a_trusted_server_and_the_right_password(
    cluster: Cluster, remote: Receivers, security: str
) -> None:
    member = cluster[3]
    config = {"smtp.host": remote.address, "smtp.security": security, "smtp.username": USER, "smtp.password": "s3cret"}
    config |= {"email.from": "lxd@example.com", "email.to": f"{security}@example.com", **PROMPT}
    member.post(CHANNELS, {"name": "mail", "type": "email", "config": config})
    for change, error in (
        ({}, "certificate verify failed"),
        ({"certificate": (member.directory / "server.crt").read_text()}, "presented another certificate"),
        ({"certificate": remote.certificate}, "refused the login with code 535"),
        ({"smtp.password": PASSWORD, "email.to": "nobody@example.com"}, "refused all recipients: 550 No such user"),
        ({"email.to": "other@example.com, nobody@example.com"}, "refused the recipients nobody@example.com"),
        ({"smtp.security": "starttls", "smtp.port": "25"}, "STARTTLS extension not supported"),
    ):
        member.patch(f"{CHANNELS}/mail", {"config": change})
        with pytest.raises(ApiError, match=error):
            member.post(f"{CHANNELS}/mail/test", {})

    member.patch(f"{CHANNELS}/mail", {"config": config | {"smtp.password": PASSWORD, "smtp.port": ""}})
    member.post(f"{CHANNELS}/mail/test", {})
    [mail] = [one for one in remote.messages(security) if one["subject"].endswith("] Test message")]
    assert mail["login"]
    assert 'This is a test of notification channel "mail"' in mail["text"]
    assert_no_secret(cluster)


def status(member: Daemon) -> tuple[int, str]:
    """Return the exit code and the output of `lxd-node status`."""
    done = member.command("status", check=False)
    return done.returncode, done.stdout.decode()


def test_unapplied_profile_change_is_the_same_finding_everywhere(
    cluster: Cluster, remote: Receivers, make: ContainerFactory
) -> None:
    container = make()
    owner = next(one for one in cluster.members if one.name == container.api.get(container.url)["location"])
    other = next(one for one in cluster.members if one is not owner)
    name = container.url.rpartition("/")[2]
    add_webhook(other, remote, "drift")
    other.lxc("profile", "create", "extra")
    other.lxc("profile", "add", name, "extra")
    other.lxc("profile", "device", "add", "extra", "data", "disk", "source=/absent", "path=/mnt", check=False)
    try:
        [item] = within(30, "a notification", lambda: remote.items("drift", FAILED))
        assert item["message"].startswith(f'Failed to apply profile "extra": {name}: ') and "/absent" in item["message"]
        code, output = status(other)
        assert code in (3, 4) and f"On {owner.name}: {item['message']}" in output
        assert scrape(owner).value("lxd_node_finding", type=FAILED, impact="risk") == 1
    finally:
        other.lxc("profile", "device", "remove", "extra", "data")
    assert remote.wait("drift", FAILED, 2)[1]["status"] == "resolved"
    other.lxc("profile", "remove", name, "extra")
    other.lxc("profile", "delete", "extra")


@pytest.mark.release
def test_status_names_the_instances_of_a_member_that_hangs(
    cluster: Cluster, remote: Receivers, make: ContainerFactory
) -> None:
    container = make()
    owner = next(one for one in cluster.members if one.name == container.api.get(container.url)["location"])
    other = next(one for one in cluster.members if one is not owner)
    name = container.url.rpartition("/")[2]
    add_webhook(other, remote, "hang")
    owner.signal(signal.SIGSTOP)
    try:
        code, output = status(other)
        assert code == 3 and f"{owner.name} does not respond" in output and f"is unknown: {name}" in output
        [item] = remote.wait("hang", OFFLINE)
        assert item["severity"] == "high" and f"{name} is down" in item["message"]
        code, output = status(other)
        assert code == 4 and output.startswith(f"DOWN\n  {owner.name} failed at ")
    finally:
        owner.signal(signal.SIGCONT)
    within(30, "the outage has ended", lambda: "DOWN" not in status(other)[1])


@pytest.mark.release
def test_failing_receiver_is_reported_and_gets_no_end_without_a_start(cluster: Cluster, remote: Receivers) -> None:
    follower = next(member for member in cluster.members if member is not cluster.leader())
    mail = {"smtp.host": remote.address, "smtp.security": "none", "email.from": "a@b.c", "email.to": "spare@b.c"}
    with remote.failing("down"):
        add_webhook(follower, remote, "down")
        follower.post(CHANNELS, {"name": "spare", "type": "email", "config": mail | PROMPT})
        with orphan(follower, "brief"):
            [finding] = within(30, "doctor knows", lambda: findings(follower, UNDELIVERED))
            within(30, "the start", lambda: any("brief" in mail["text"] for mail in remote.messages("spare")))
        assert finding["message"].endswith('"down": the webhook responded with status 503')
        assert b"Failing" in follower.command("notification", "list").stdout
        assert scrape(follower).value("lxd_node_notification_channel_up", channel="down") == 0
        assert scrape(cluster.leader()).value("lxd_node_notifications_total", channel="down", status="failure") >= 1
        for text in (finding["message"], f"RESOLVED on {follower.name}"):
            within(30, text, lambda text=text: any(text in one["text"] for one in remote.messages("spare")))

    with orphan(follower, "later"):
        [item] = remote.wait("down", ORPHAN)
    assert (item["status"], item["location"]) == ("firing", follower.name) and "later" in item["message"]
    within(30, "doctor is content", lambda: not findings(follower, UNDELIVERED))
    within(30, "it is up", lambda: scrape(follower).value("lxd_node_notification_channel_up", channel="down") == 1)
    assert_no_secret(cluster)


@pytest.mark.release
def test_new_leader_reports_the_dead_one_and_repeats_nothing(cluster: Cluster, remote: Receivers) -> None:
    leader = cluster.leader()
    other = next(member for member in cluster.members if member is not leader)
    add_webhook(other, remote, "ops")
    leader.get(f"{CHANNELS}/ops")
    with orphan(leader, "of-leader"), orphan(other, "of-other"):
        assert {one["location"] for one in remote.wait("ops", ORPHAN, 2)} == {leader.name, other.name}
        wait_until_recorded(other, ORPHAN, 2)
        leader.kill()
        try:
            [offline] = remote.wait("ops", OFFLINE)
            assert offline["entity_url"] == f"/1.0/cluster/members/{leader.name}"
            assert offline["sender"] == cluster.leader().name
        finally:
            leader.start().wait_ready()
        assert [one["status"] for one in remote.wait("ops", OFFLINE, 2)] == ["firing", "resolved"]
        assert len(remote.items("ops", ORPHAN)) == 2  # Neither repeated, nor resolved by the member's silence.
    assert [one["status"] for one in remote.wait("ops", ORPHAN, 4)] == ["firing"] * 2 + ["resolved"] * 2
    assert remote.items("ops", NO_QUORUM) == []


@pytest.mark.release
def test_last_member_reports_the_lost_quorum_once_across_its_restart(cluster: Cluster, remote: Receivers) -> None:
    add_webhook(cluster[3], remote, "quorum")
    cluster[3].get(f"{CHANNELS}/quorum")
    for number in (1, 2):
        cluster[number].kill()
    try:
        [lost] = remote.wait("quorum", NO_QUORUM)
        assert (lost["sender"], lost["severity"]) == ("m3", "high")
        assert lost["message"].startswith("m3 lost the quorum at ") and "cannot reach m1 and m2" in lost["message"]
        assert cluster[3].post(f"{CHANNELS}/quorum/test", {}) == {"location": "m3"}
        ledger = cluster[3].directory / "notifications/ledger/quorum"
        within(30, "the delivery is recorded", lambda: b"sent_at" in ledger.read_bytes())
        cluster[3].kill()
        cluster[3].start().wait_ready_without_quorum()
    finally:
        for number in (1, 2):
            cluster[number].start()
        for member in cluster.members:
            member.wait_ready()
    items = remote.wait("quorum", NO_QUORUM, 2)
    assert [(one["status"], one["sender"]) for one in items] == [("firing", "m3"), ("resolved", "m3")]


@pytest.mark.release
def test_one_member_of_a_partition_speaks(directory: Path) -> None:
    five = Cluster(directory / "five", 5, PREFIX + "v")
    try:
        five.start().form()
        five[1].patch("/1.0", {"config": {"cluster.offline_threshold": "5", "cluster.max_voters": "5"}})
        status = "/internal/cluster/status"
        within(60, "five voters", lambda: all(len(one.get(status)["raft"]["voters"]) == 5 for one in five.members))
        with receivers(directory / "five-receivers", five.switch.up(6)[5]) as own:
            add_webhook(five[1], own, "split")
            for member in five.members:
                member.get(f"{CHANNELS}/split")
            routes = [(host_of(near), host_of(far)) for near in five.members[3:] for far in five.members[:3]]
            for near, far in routes:
                run("ip", "-n", near.namespace, "route", "add", "blackhole", far.address)
            own.wait("split", NO_QUORUM)
            offline = own.wait("split", OFFLINE, 2)
            for near, far in routes:
                run("ip", "-n", near.namespace, "route", "del", "blackhole", far.address)
            own.wait("split", OFFLINE, 4)
            items = own.wait("split", NO_QUORUM, 2)
    finally:
        five.stop()
    assert [(one["status"], one["sender"]) for one in items] == [("firing", "m4"), ("resolved", "m4")]
    assert "cannot reach m1, m2 and m3. Nothing can be changed through m4" in items[0]["message"]
    assert {one["entity_url"][-2:] for one in offline} == {"m4", "m5"}


@pytest.mark.release
def test_standalone_server_that_starts_on_a_full_disk_reports_it(directory: Path) -> None:
    alone = Cluster(directory / "alone", 1, PREFIX + "a")
    server = alone[1]
    server.directory.mkdir(parents=True)
    run("mount", "-t", "tmpfs", "-o", "size=64M,mode=711", "tmpfs", str(server.directory))
    try:
        alone.start()
        with receivers(directory / "alone-receivers", alone.switch.up(2)[1]) as own:
            add_webhook(server, own, "disk")
            server.terminate()
            run("dd", "if=/dev/zero", f"of={server.directory}/filler", "bs=4k", check=False)
            server.start().wait_ready_without_quorum()
            [item] = own.wait("disk", "Low disk space")
            assert item["location"] == socket.gethostname()
    finally:
        alone.stop()
        run("umount", "--lazy", str(server.directory))


@pytest.mark.release
def test_rehearsed_disaster_recovery_is_silent_until_it_is_confirmed(directory: Path) -> None:
    pair = Cluster(directory / "rehearsal", 2, PREFIX + "r")
    old, new = pair.members
    try:
        pair.start()
        with receivers(directory / "rehearsal-receivers", pair.switch.up(3)[2]) as own:
            old.post("/1.0/storage-pools", POOL)
            add_webhook(old, own, "ops")
            repository = offsite.add_target(old, "far", directory / "repository")
            old.post(offsite.BACKUPS, {"kind": "configuration"})
            old.stop()
            (directory / "key").write_text(offsite.KEY)
            offsite.backup(new, "recover", str(repository), f"--key-file={directory}/key", "--yes")
            with orphan(new, "rehearsed"):
                within(30, "the problem is recorded", lambda: ORPHAN in str(new.get("/1.0/history")))
                time.sleep(3)  # No event shows that nothing is sent.
                new.post(f"{CHANNELS}/ops/test", {})
                assert own.items("ops", ORPHAN) == []
                offsite.backup(new, "recover", "--old-cluster-is-gone", "--yes")
                own.wait("ops", ORPHAN)
    finally:
        pair.stop()
