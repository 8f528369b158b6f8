"""A member starts a request to a server and completes it after that server has left the cluster."""

import json
from base64 import b64encode

import pytest

from lxdnode.node.tls.keypair import generate
from tests.harness.daemons import Cluster, within
from tests.harness.tls_clients import begin_request

pytestmark = pytest.mark.slow


def test_removed_server_rejects_pending_request_of_former_peer(cluster: Cluster) -> None:
    left, pair = cluster[3], cluster[2].directory / "server"
    body = json.dumps({"type": "client", "certificate": b64encode(generate().der).decode()})
    adds = begin_request(
        left, pair, "POST /1.0/certificates HTTP/1.1", f"Content-Length: {len(body)}", "Expect: 100-continue"
    )
    cluster[1].command("cluster", "remove", left.name)
    within(20, "the removed member is standalone", lambda: not left.get("/1.0/cluster")["enabled"])
    adds.communicate(body, timeout=20)
    assert left.get("/1.0/certificates") == []
