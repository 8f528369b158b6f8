"""Configure a cluster for Candid and send requests with macaroons."""

import json
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import pytest
from pymacaroons.serializers.json_serializer import JsonSerializer

from tests.harness.daemons import Cluster, Daemon
from tests.harness.fakes import candid as fake_candid
from tests.harness.fakes.candid import FakeCandid
from tests.harness.namespaces import run
from tests.harness.servers import host_of

USERS = {"alice@example": "secret", "eve@elsewhere": "guess"}
KEYS = ("candid.api.url", "candid.api.key", "candid.domains", "candid.expiry", "core.macaroon.endpoint")


@pytest.fixture
def candid(cluster: Cluster) -> Iterator[FakeCandid]:
    """A Candid server that the cluster trusts."""
    with fake_candid.serve(host_of(cluster[1]), USERS) as created:
        configure(cluster[1], **{"candid.api.url": created.url, "candid.api.key": created.public_key})
        yield created
        configure(cluster[1], **dict.fromkeys(KEYS, ""))


def configure(member: Daemon, **config: str) -> None:
    member.patch("/1.0", {"config": config})


def ask(member: Daemon, path: str, *headers: str, method: str = "GET") -> tuple[int, Any]:
    """Send a bakery request without a client certificate and return the status and the body."""
    given = ("Bakery-Protocol-Version: 3", "X-LXD-authenticated: true", *headers)
    options = [word for header in given for word in ("-H", header)]
    info = run(
        *host_of(member).enter,
        "curl", "-sk", "-m", "20", "-X", method, "-w", "\n%{http_code}", *options, f"https://{member.address}{path}",
    )  # fmt: skip
    body, _newline, status = info.rpartition("\n")
    return int(status), json.loads(body)


def cookie(macaroons: list[Any]) -> str:
    text = json.dumps([json.loads(macaroon.serialize(JsonSerializer())) for macaroon in macaroons])
    return f"Cookie: macaroon-auth={b64encode(text.encode()).decode()}"
