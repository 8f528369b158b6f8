"""A cluster obtains a certificate from pebble. tests/integration/identity has renewals, faults and DNS-01."""

import ssl
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, within
from tests.harness.pebble import ZONE, presented, running_pebble, settings
from tests.harness.servers import host_of

DOMAIN = f"lxd.{ZONE}"


@pytest.mark.slow
@pytest.mark.extension("acme")
def test_all_members_present_the_certificate_for_the_domain_only(cluster: Cluster, tmp_path: Path) -> None:
    leader = cluster.leader()
    follower = next(member for member in cluster.members if member is not leader)
    own = ssl.PEM_cert_to_DER_cert(leader.get("/1.0")["environment"]["certificate"])
    with running_pebble(tmp_path / "ca", cluster.switch.up(4)[-1], host_of(follower).address) as pebble:
        url, root = pebble.start_ca()
        follower.patch("/1.0", {"config": settings(pebble, url, DOMAIN)})
        # Long enough for a second order, in case a stall makes the CA give up on the first.
        within(200, "the certificate", lambda: all(presented(member, DOMAIN, root) for member in cluster.members))
    assert {presented(member, name) for member in cluster.members for name in (None, f"other.{ZONE}")} == {own}
    assert follower.command("ui").stdout.decode().startswith(f"https://{DOMAIN}:8443/ui/")
    within(60, "the history", lambda: "acme-certificate-updated" in str(follower.get("/1.0/history")))
    history = str(follower.get("/1.0/history"))
    assert "PRIVATE KEY" not in history and "EXEC_PATH" not in history

    follower.patch("/1.0", {"config": {"acme.domain": ""}})
    within(60, "its removal", lambda: all(presented(member, DOMAIN) == own for member in cluster.members))
