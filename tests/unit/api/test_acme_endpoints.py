"""ACME without a CA: the settings, the choice of the certificate, and the responses to challenges."""

import ssl
from pathlib import Path

import pytest
import trio

from lxdnode.api.routes import acme
from lxdnode.drivers.errors import DriverError
from lxdnode.node.acme import lego
from lxdnode.node.acme.responder import CHALLENGE_PATH
from lxdnode.node.http.client import connect_tls
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.settings.acme import AcmeSettings
from lxdnode.node.tls.keypair import generate
from tests.harness.inprocess_api import client_context, single_member
from tests.harness.raft.cluster import within

DOMAIN = "lxd.example.com"
COMPLETE = {"acme.domain": DOMAIN, "acme.email": "ops@example.com", "acme.agree_tos": "true"}


async def test_settings_that_cannot_work_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    async with single_member(tmp_path) as site:
        assert b"apt install lego" in (await site.request("PATCH", "/1.0", {"config": COMPLETE})).body
        (tmp_path / "lego").touch(0o755)
        for key, value in (
            ("acme.agree_tos", "false"),
            ("acme.ca_url", "http://ca.example.com"),
            ("acme.challenge", "DNS-01"),
            ("acme.domain", "192.0.2.1"),
            ("acme.domain", "*.example.com"),
            ("acme.email", ""),
            ("acme.email", "../../x@example.com"),
            ("acme.http.port", ":65536"),
            ("acme.provider", "rfc2136"),
            ("acme.provider.environment", "TOKEN hunter2"),
        ):
            response = await site.request("PATCH", "/1.0", {"config": COMPLETE | {key: value}})
            assert response.status == 400 and key.encode() in response.body and b"hunter2" not in response.body
        assert (await site.request("PATCH", "/1.0", {"config": COMPLETE})).status == 200


async def test_failure_quotes_no_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "lego").write_text('#!/bin/sh\necho "2026/01/31 12:00:00 GET /?token=$TOKEN" >&2; exit 1')
    (tmp_path / "lego").chmod(0o755)
    settings = AcmeSettings(DOMAIN, "a@b.c", "https://ca", ":80", "duckdns", [], {"TOKEN": "very secret"})
    with pytest.raises(DriverError, match=r"^GET /\?token=\$TOKEN$"):
        await lego.order(settings, "", Proxies())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_only_browsers_get_the_certificate_under_a_pinned_name(tmp_path: Path, version: ssl.TLSVersion) -> None:
    own = generate(host=DOMAIN)
    issued = generate(host=DOMAIN)
    async with single_member(tmp_path) as site:
        site.network.set_domain_certificates({DOMAIN: issued})
        site.network.set_certificates(own, site.node.client_keypair)
        port = int(min(site.network.addresses).rpartition(":")[2])
        for protocols, expected in (([], own), (["http/1.1"], own), (["h2", "http/1.1"], issued)):
            context = client_context(tmp_path)
            context.maximum_version = version
            context.set_alpn_protocols(protocols)
            plain = await trio.open_tcp_stream("127.0.0.1", port)
            async with trio.SSLStream(plain, context, server_hostname=DOMAIN, https_compatible=True) as stream:
                await stream.do_handshake()
                assert stream.getpeercert(binary_form=True) == expected.der


async def test_another_server_can_pin_either_certificate(tmp_path: Path) -> None:
    own = generate(host="m1")
    issued = generate()
    async with single_member(tmp_path) as site:
        site.network.set_certificates(own, site.node.client_keypair)
        site.network.set_domain_certificates({"localhost": issued})
        port = int(min(site.network.addresses).rpartition(":")[2])
        for pair in (own, issued):
            await trio.aclose_forcefully(await connect_tls("localhost", port, pair.fingerprint))
        with pytest.raises(trio.BrokenResourceError, match="expected 00"):
            await connect_tls("localhost", port, "00")


async def test_api_answers_challenges_if_a_proxy_has_the_port(tmp_path: Path) -> None:
    token = "t" * 43
    async with single_member(tmp_path, [acme.blueprint]) as site:
        responder = site.parts.acme.responder
        site.nursery.start_soon(responder.run)
        client = await site.connect_tls()
        assert (await client.request("GET", CHALLENGE_PATH + token)).status == 404
        assert "cannot listen" in await responder.open("thumbprint", min(site.network.addresses))
        assert (await client.request("GET", CHALLENGE_PATH + token)).body.decode() == f"{token}.thumbprint"
        assert (await client.request("GET", f"{CHALLENGE_PATH}{token}%3Cscript%3E")).status == 404
        responder.close()
        await within(60, lambda: responder.response(token) is None)
