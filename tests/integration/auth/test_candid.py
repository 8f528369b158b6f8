"""Candid (macaroon) authentication."""

import json
import os
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from macaroonbakery import bakery

from lxdnode.node.tls.keypair import generate, save
from tests.harness.candid_login import KEYS, USERS, ask, candid, configure, cookie
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.fakes import candid as fake_candid
from tests.harness.fakes.candid import FakeCandid
from tests.harness.monitor import Monitor
from tests.harness.namespaces import Host, run
from tests.harness.servers import host_of

pytestmark = [pytest.mark.slow, pytest.mark.stand_in("Candid")]

__all__ = ["candid"]


def log_in(member: Daemon, candid: FakeCandid, name: str) -> str:
    """Log in at a member and return the resulting Cookie header."""
    status, response = ask(member, "/1.0")
    assert (status, response["Code"]) == (401, "macaroon discharge required")
    candid.log_in(name, candid.users[name])
    return cookie(discharged(candid, response, f"token of {name}"))


def discharged(candid: FakeCandid, answer: Any, token: str) -> list[Any]:
    """Return the macaroon of a response together with its discharge."""

    def get(caveat: Any, payload: bytes) -> Any:
        fields = {
            "id64": b64encode(caveat.caveat_id_bytes).decode(),
            "caveat64": b64encode(payload).decode(),
            "token": token,
        }
        return bakery.Macaroon.from_dict(candid.discharge(fields)[1]["Macaroon"])

    result: list[Any] = bakery.discharge_all(bakery.Macaroon.from_dict(answer["Info"]["Macaroon"]), get)
    return result


def add_remote(member: Daemon, password: str = "secret") -> None:
    """Add a member as the remote `corp` with Candid authentication. `lxc` prompts for the password first."""
    add = ("remote", "add", "corp", f"https://{member.address}", "--accept-certificate", "--auth-type=candid")
    member.lxc(*add, stdin=f"{password}\nalice@example\n".encode())


@pytest.mark.extension("macaroon_authentication", "candid_authentication", "candid_config_key")
def test_lxc_logs_in_with_password(cluster: Cluster, cluster_fingerprint: str, candid: FakeCandid) -> None:
    with pytest.raises(AssertionError, match="invalid credentials"):
        add_remote(cluster[2], "wrong")
    add_remote(cluster[2])
    assert b"auth: trusted" in cluster[2].lxc("info", "corp:").stdout
    cluster[2].lxc("launch", cluster_fingerprint, "corp:by-login", "--target", "m1")
    assert cluster[2].lxc("exec", "corp:by-login", "--", "echo", "hello").stdout == b"hello\n"
    cluster[2].lxc("delete", "--force", "corp:by-login")
    authors = {
        one["author"] for one in cluster[3].get("/internal/history?object=/1.0/containers/by-login&since=0")["entries"]
    }
    assert "login:alice@example" in authors
    cluster[2].lxc("remote", "remove", "corp")


@pytest.mark.release
def test_lxc_logs_in_with_browser(cluster: Cluster, candid: FakeCandid, tmp_path: Path) -> None:
    candid.by_browser = True
    browser = tmp_path / "xdg-open"
    browser.write_text('#!/bin/sh\nexec curl -s "$1&username=alice%40example&password=secret"\n')
    browser.chmod(0o755)
    cluster[3].extra["PATH"] = f"{tmp_path}:{os.environ['PATH']}"
    add = ("remote", "add", "corp", f"https://{cluster[3].address}", "--accept-certificate", "--auth-type=candid")
    cluster[3].lxc(*add, "--domain", "example")
    assert b"auth: trusted" in cluster[3].lxc("info", "corp:").stdout
    assert ["domain=example" in page for page in candid.visited] == [True]
    cluster[3].lxc("remote", "remove", "corp")


@pytest.mark.release
def test_login_is_valid_on_all_members_but_not_other_servers(
    cluster: Cluster, server: Daemon, candid: FakeCandid
) -> None:
    login = log_in(cluster[1], candid, "alice@example")
    for member in cluster.members:
        status, info = ask(member, "/1.0", login)
        assert (status, info["metadata"]["auth"]) == (200, "trusted")
        assert info["metadata"]["auth_methods"] == ["tls", "candid"]
    configure(server, **{"candid.api.url": candid.url, "candid.api.key": candid.public_key})
    assert ask(server, "/1.0", login)[0] == 401
    configure(server, **dict.fromkeys(KEYS, ""))
    assert ask(server, "/1.0", login)[0] == 403
    [info] = [line for line in cluster[1].command("store", "dump").stdout.splitlines() if b"candid.secret" in line]
    assert json.loads(info)["value"] == "(hidden)"


@pytest.mark.release
def test_client_certificates_still_work(cluster: Cluster, candid: FakeCandid, tmp_path: Path) -> None:
    pair = generate()
    save(tmp_path, "client", pair)
    cluster[1].post("/1.0/certificates", {"type": "client", "certificate": b64encode(pair.der).decode()})
    info = ["--cert", str(tmp_path / "client.crt"), "--key", str(tmp_path / "client.key")]
    for member in cluster.members:
        within(30, "the certificate", lambda member=member: member.get(f"/1.0/certificates/{pair.fingerprint}"))
        arguments = [*host_of(member).enter, "curl", "-sk", *info, f"https://{member.address}/1.0"]
        assert json.loads(run(*arguments))["metadata"]["auth"] == "trusted"
        assert json.loads(run(*arguments, "-H", "Bakery-Protocol-Version: 3"))["metadata"]["auth"] == "untrusted"
    cluster[1].delete(f"/1.0/certificates/{pair.fingerprint}")


@pytest.mark.release
def test_legacy_macaroon_endpoint_fetches_public_key(server: Daemon) -> None:
    with fake_candid.serve(Host(host_of(server).namespace, "127.0.0.1"), USERS) as near:
        configure(server, **{"core.macaroon.endpoint": near.url})
        status, info = ask(server, "/1.0", log_in(server, near, "eve@elsewhere"))
        assert (status, info["metadata"]["auth_methods"]) == (200, ["tls", "candid", "macaroons"])
    configure(server, **dict.fromkeys(KEYS, ""))


@pytest.mark.release
@pytest.mark.parametrize("version", ["0", "-1"])
def test_invalid_bakery_version_still_gets_challenge(cluster: Cluster, candid: FakeCandid, version: str) -> None:
    arguments = ["curl", "-sk", "-w", "%{http_code}", "-o", "/dev/null", "-H", "X-LXD-authenticated: true"]
    arguments += ["-H", f"Bakery-Protocol-Version: {version}", f"https://{cluster[1].address}/1.0"]
    assert run(*host_of(cluster[1]).enter, *arguments) == "401"


def test_undischarged_or_forged_macaroon_is_rejected(cluster: Cluster, candid: FakeCandid) -> None:
    _status, response = ask(cluster[1], "/1.0")
    undischarged = cookie([bakery.Macaroon.from_dict(response["Info"]["Macaroon"]).macaroon])
    for header in (undischarged, "Cookie: macaroon-auth=e30=", "Cookie: macaroon-auth=W1tbMV1dXQ==", "Macaroons: x"):
        for method in ("GET", "POST"):
            assert ask(cluster[2], "/1.0/containers", header, method=method)[0] == 401
    status, info = ask(cluster[1], "/1.0", "X-LXD-authenticated;")
    assert status == 401 or info["metadata"]["auth"] == "untrusted"
    candid.log_in("eve@elsewhere", "guess")
    eve = discharged(candid, response, "token of eve@elsewhere")
    eve[0].add_first_party_caveat("declared username alice@example")
    assert ask(cluster[1], "/1.0", cookie(eve))[0] == 401


@pytest.mark.extension("candid_config")
def test_domains_and_expiry_are_enforced(cluster: Cluster, candid: FakeCandid) -> None:
    configure(cluster[1], **{"candid.domains": "example, other", "candid.expiry": "6"})
    assert ask(cluster[1], "/1.0", log_in(cluster[1], candid, "eve@elsewhere"))[0] == 401
    started = time.monotonic()
    login = log_in(cluster[2], candid, "alice@example")
    assert ask(cluster[2], "/1.0", login)[0] == 200
    within(9, "the login expires", lambda: ask(cluster[2], "/1.0", login)[0] == 401)
    assert time.monotonic() - started > 4


@pytest.mark.release
def test_candid_config_change_ends_logins_and_event_streams(cluster: Cluster, candid: FakeCandid) -> None:
    login = log_in(cluster[1], candid, "alice@example")
    add_remote(cluster[2])
    with Monitor(cluster[2], "logging", lambda: touch(cluster[2]), "corp:") as monitor:
        touch(cluster[1])
        time.sleep(0.5)
        assert not monitor.has_ended  # Unrelated settings do not end the login.
        configure(cluster[3], **{"candid.domains": "example"})
        within(5, "the event stream is closed", lambda: monitor.has_ended)
    assert ask(cluster[1], "/1.0", login)[0] == 401
    cluster[2].lxc("remote", "remove", "corp")


def touch(member: Daemon) -> None:
    """Change a setting twice to produce log events."""
    for hosts in ("nothing", ""):
        configure(member, **{"core.proxy_ignore_hosts": hosts})


@pytest.mark.release
def test_unreachable_candid_server_fails_fast(cluster: Cluster, candid: FakeCandid) -> None:
    # Packets to this address are dropped silently.
    configure(cluster[1], **{"candid.api.url": "https://10.94.0.77", "candid.api.key": ""})
    started = time.monotonic()
    status, response = ask(cluster[1], "/1.0")
    assert (status, response["error_code"]) == (503, 503)
    assert "https://10.94.0.77" in response["error"] and "Login is unavailable" in response["error"]
    assert time.monotonic() - started < scaled_timeout(8)
    started = time.monotonic()
    assert ask(cluster[1], "/1.0")[0] == 503
    assert time.monotonic() - started < scaled_timeout(2)


@pytest.mark.release
@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"candid.api.url": "http://192.0.2.1", "candid.api.key": ""}, "set candid.api.key"),
        ({"core.macaroon.endpoint": "example"}, "value must be a URL"),
        ({"candid.api.key": "bm9uZQ=="}, "wrong length for key"),
        ({"candid.expiry": "0"}, "greater than '0'"),
    ],
)
def test_invalid_candid_config_is_rejected(cluster: Cluster, config: dict[str, str], message: str) -> None:
    with pytest.raises(ApiError, match=message) as refused:
        configure(cluster[1], **config)
    assert refused.value.code == 400
    assert not set(KEYS) & set(cluster[2].get("/1.0")["config"])


@pytest.mark.release
def test_replaced_candid_server_grants_no_access(server: Daemon) -> None:
    """The settings change while a challenge for the old server is being prepared."""
    with (
        fake_candid.serve(Host(host_of(server).namespace, "127.0.0.1"), USERS) as former,
        ThreadPoolExecutor() as threads,
    ):
        former.key_delay = 2.0
        url = former.url.replace("127.0.0.1", "localhost")  # A name whose key the server does not know yet.
        configure(server, **{"core.macaroon.endpoint": url})
        asked = threads.submit(ask, server, "/1.0")
        assert former.asked.wait(20)
        key = str(bakery.generate_key().public_key)
        configure(server, **{"candid.api.url": "https://192.0.2.1", "candid.api.key": key})
        status, response = asked.result()
        former.log_in("alice@example", "secret")
        info = cookie(discharged(former, response, "token of alice@example")) if status == 401 else "Cookie: none"
        assert ask(server, "/1.0", info)[0] == 401
        assert (status, response["error"]) == (503, "The login configuration has just changed: try again")
    configure(server, **dict.fromkeys(KEYS, ""))
