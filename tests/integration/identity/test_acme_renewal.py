"""ACME against pebble: renewal with pinned clients, a killed leader, failed orders and DNS-01."""

import shlex
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.daemons import PASSWORD, Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.pebble import ZONE, Pebble, is_listening, presented, running_pebble, settings
from tests.harness.servers import host_of

pytestmark = pytest.mark.release
DOMAIN = f"lxd.{ZONE}"


@pytest.fixture
def pebble(cluster: Cluster, tmp_path: Path) -> Iterator[Pebble]:
    """A CA for which all names lead to m3."""
    with running_pebble(tmp_path / "ca", cluster.switch.up(4)[-1], host_of(cluster[3]).address) as started:
        yield started
    keys = [key for key in cluster[3].get("/1.0")["config"] if key.startswith("acme.")]
    cluster[3].patch("/1.0", {"config": dict.fromkeys(keys, "")})


def warning(member: Daemon) -> str:
    warnings = (one for one in member.get("/1.0/warnings?recursion=1") if one["status"] == "new")
    return "".join(one["last_message"] for one in warnings if one["type"] == "Unable to update cluster certificate")


def wait_for_renewal(member: Daemon) -> None:
    old = presented(member, DOMAIN)
    within(200, "a new certificate", lambda: presented(member, DOMAIN) != old)


def test_renewal_outlives_the_leader_and_spares_pinned_clients(
    cluster: Cluster, pebble: Pebble, tmp_path: Path
) -> None:
    member = cluster[3]
    (tmp_path / "hosts").write_text(f"{host_of(member).address} {DOMAIN}\n")

    def lxc(*argv: str, root: Path = Path("/dev/null")) -> str:
        command = shlex.join(["env", f"LXD_CONF={tmp_path}", f"SSL_CERT_FILE={root}", "NO_PROXY=*", "lxc", *argv])
        script = f"mount --bind {tmp_path}/hosts /etc/hosts && {command} </dev/null"
        return run(*pebble.host.enter, "unshare", "--mount", "sh", "-c", script)

    lxc("remote", "add", "pinned", DOMAIN, "--accept-certificate", "--password", PASSWORD)
    member.patch("/1.0", {"config": settings(pebble, pebble.start_ca(lifetime=9)[0], DOMAIN)})
    wait_for_renewal(member)
    wait_for_renewal(member)
    assert "default" in lxc("profile", "list", "pinned:")

    leader = cluster.leader()
    leader.kill()
    if leader is not member:
        wait_for_renewal(member)
    leader.start().wait_ready()
    assert presented(leader, DOMAIN) != presented(leader, None)

    url, root = pebble.start_ca()
    member.patch("/1.0", {"config": {"acme.ca_url": url}})
    within(200, "the other CA's certificate", lambda: all(presented(one, DOMAIN, root) for one in cluster.members))
    lxc("remote", "add", "verified", DOMAIN, root=root)
    assert [path.stem for path in (tmp_path / "servercerts").iterdir()] == ["pinned"]


def test_failed_order_is_reported_and_keeps_the_certificate(cluster: Cluster, pebble: Pebble) -> None:
    member = cluster[3]
    url, root = pebble.start_ca()
    member.patch("/1.0", {"config": settings(pebble, url, DOMAIN)})
    old = within(200, "the certificate", lambda: presented(member, DOMAIN, root))
    within(60, "port 80 is free", lambda: not is_listening(host_of(member), 80))
    with network_namespace(f"/run/netns/{host_of(member).namespace}"):
        taken = socket.create_server(("", 8080))
    with taken:
        member.patch("/1.0", {"config": {"acme.domain": f"new.{ZONE}", "acme.http.port": ":8080"}})
        message = within(200, "the warning", lambda: warning(member))
    assert "connection refused" in message and "member m3: cannot listen on :8080" in message
    within(60, "doctor", lambda: b"Cannot obtain a certificate" in member.command("doctor", check=False).stdout)
    assert presented(member, DOMAIN, root) == old

    member.patch("/1.0", {"config": {"acme.http.port": ""}})
    within(90, "a retry before the backoff ends", lambda: presented(member, f"new.{ZONE}", root))
    within(60, "the warning is resolved", lambda: not warning(member))
    assert "now 2 accounts" not in (pebble.directory / "log").read_text()


def test_dns_challenge_needs_no_open_port(cluster: Cluster, pebble: Pebble, tmp_path: Path) -> None:
    (tmp_path / "resolv.conf").write_text(f"nameserver {pebble.host.address}\n")
    for member in cluster.members:
        assert member.process is not None
        run(
            "nsenter", f"-t{member.process.pid}", "-m", "mount", "--bind", f"{tmp_path}/resolv.conf", "/etc/resolv.conf"
        )
    url, root = pebble.start_ca()
    domain = f"internal.{ZONE}"
    dns = {"acme.challenge": "DNS-01", "acme.provider": "exec", "acme.provider.resolvers": pebble.host.address}
    cluster[2].patch("/1.0", {"config": settings(pebble, url, domain) | dns})
    within(200, "the provider's refusal", lambda: "error presenting token" in warning(cluster[2]))
    environment = f"{pebble.environment}DNS_TOKEN=correct-token\n"
    cluster[2].lxc("config", "set", "acme.provider.environment", "-", stdin=environment.encode())
    within(200, "the certificate", lambda: all(presented(member, domain, root) for member in cluster.members))
