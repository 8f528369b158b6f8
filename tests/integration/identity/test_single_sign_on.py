"""Single sign-on at a real provider: tokens, browser sessions, Chromium and Incus's clients."""

import base64
import hmac
import json
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from datetime import datetime
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwt

from tests.clients.run import INCUS_SUITES, incus_client
from tests.harness.browser import Ui, chromium
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.oidc import CLIENT_SECRET, OTHER_SITE, Provider, bearer, catch_up, configure, new_key, sso_cluster
from tests.harness.projects import create, delete_containers
from tests.harness.restricted import Client
from tests.harness.servers import host_of

STAFF = ["staff"]
ANONYMOUS = Client()


@pytest.fixture(scope="module")
def site(directory: Path) -> Iterator[tuple[Cluster, Provider]]:
    with sso_cluster(directory) as started:
        yield started


@pytest.fixture(scope="module")
def cluster(site: tuple[Cluster, Provider]) -> Cluster:
    return site[0]


@pytest.fixture
def provider(site: tuple[Cluster, Provider]) -> Iterator[Provider]:
    cluster, provider = site
    yield provider
    configure(cluster, provider.settings)


@pytest.fixture
def instance(cluster: Cluster, cluster_fingerprint: str) -> Iterator[str]:
    """The name of a running container on m2."""
    create(cluster[1], "default", "c1", cluster_fingerprint, "m2")
    cluster[1].put("/1.0/instances/c1/state", {"action": "start"})
    yield "c1"
    delete_containers(cluster[1], "default")


def status(member: Daemon, token: str) -> int:
    """Return the status of a request that needs access to the default project."""
    return bearer(token).request(member, "GET", "/1.0/profiles/default")[0]


def head_of(member: Daemon, path: str, headers: dict[str, str]) -> HTTPResponse:
    with closing(HTTPConnection(member.address)) as connection:
        connection.sock = ANONYMOUS.connect(member)
        connection.request("GET", path, headers=headers)
        return connection.getresponse()


def query_of(url: str) -> dict[str, str]:
    return dict(parse_qsl(urlsplit(url).query))


def authorize(member: Daemon, provider: Provider, user: str, client: Client = ANONYMOUS) -> dict[str, str]:
    """Log in at the provider as one of the staff, and return the body with which the page would finish."""
    provider.set_user(user, STAFF)
    begun = within(60, "the login begins", lambda: client.call(member, "POST", "/oidc/login"))
    return {"code": query_of(provider.approve(begun["url"], user))["code"], "verifier": begun["verifier"]}


def log_in(member: Daemon, provider: Provider, user: str) -> str:
    """Return the secret of a new browser session."""
    return str(ANONYMOUS.call(member, "POST", "/oidc/callback", authorize(member, provider, user))["secret"])


def renew(member: Daemon, secret: str) -> int:
    return ANONYMOUS.request(member, "POST", "/oidc/refresh", {"secret": secret})[0]


def wait_until_closed(messages: Iterator[Any]) -> None:
    """Read a websocket to its end. Its socket times out if the server keeps it open."""
    with suppress(ConnectionError):
        list(messages)


def test_history_and_log_name_the_user(cluster: Cluster, provider: Provider) -> None:
    client = bearer(provider.token("zoe", groups=STAFF, email="zoe@example.org", email_verified=True))
    client.call(cluster[2], "PATCH", "/1.0/profiles/default", {"description": "Zoe's"})
    within(60, "the history", lambda: "Zoe's" in str(cluster[1].get("/1.0/history?author=zoe@example.org")))
    first = cluster[1].get("/1.0/history?author=zoe@example.org")["entries"][0]
    assert first["request"] == "Created identity zoe@example.org"
    history = str(cluster[1].get("/1.0/history"))
    assert "Created auth group admins" in history and "'groups': ['admins']" in history
    outsider = bearer(provider.token("yan", groups=[], email="yan@example.org", email_verified=True))
    assert outsider.request(cluster[2], "GET", "/1.0/history")[0] == 403
    assert "ask an administrator for a role" in outsider.request(cluster[2], "GET", "/1.0/instances")[1]
    assert status(cluster[2], provider.token("zoe", aud="other")) == 401
    for field in ("name=yan@example.org", "status=401"):
        within(60, field, lambda field=field: re.search(f"request denied.*{field}", cluster[2].output()))


@pytest.mark.extension("oidc_device_client_id")
def test_clients_are_told_where_to_log_in(cluster: Cluster, provider: Provider) -> None:
    assert ANONYMOUS.call(cluster[2], "GET", "/1.0")["auth_methods"] == ["tls", "oidc"]
    response = head_of(cluster[2], "/1.0", {"Authorization": "Bearer"})
    assert response.status == 401
    for client in ("LXD", "Incus"):
        told = [response.headers[f"X-{client}-OIDC-{name}"] for name in ("issuer", "clientid", "audience")]
        assert told == [provider.issuer, "cli", "lxd-node"]
    assert json.loads(response.headers["X-LXD-OIDC-scopes"]) == ["openid", "email", "offline_access", "groups"]
    assert response.headers["X-Incus-OIDC-scopes"] == "openid,email,offline_access,groups"

    configure(cluster, {"oidc.audience": ""})
    tokens = [provider.token("ann", groups=STAFF, aud=audience) for audience in ("cli", "web", "lxd-node")]
    assert [status(cluster[2], token) for token in tokens] == [200, 200, 401]
    configure(cluster, {"oidc.device.client.id": ""})
    assert [status(cluster[2], token) for token in tokens] == [401, 200, 401]


@pytest.mark.extension("auth_user")
def test_server_names_the_user(cluster: Cluster, provider: Provider) -> None:
    def user(info: dict[str, str]) -> tuple[str, str]:
        return info["auth_user_method"], info["auth_user_name"]

    assert user(cluster[1].get("/1.0")) == ("unix", "root")
    client = bearer(provider.token("bob", groups=STAFF))
    assert user(client.call(cluster[2], "GET", "/1.0")) == ("oidc", "bob@example.org")
    catch_up(cluster)
    assert user(client.call(cluster[2], "GET", "/1.0?target=m1")) == ("oidc", "bob@example.org")
    impostor = provider.token("eve", email="bob@example.org", email_verified=False, name="bob@example.org")
    assert user(bearer(impostor).call(cluster[1], "GET", "/1.0")) == ("oidc", "eve")
    assert status(cluster[1], provider.token("another-bob", email="bob@example.org")) == 403


@pytest.mark.extension("oidc_groups_claim")
def test_access_follows_the_groups_of_the_newest_token(cluster: Cluster, provider: Provider) -> None:
    assert status(cluster[2], provider.token("carol")) == 403
    assert status(cluster[2], provider.token("carol", groups=["admins"], roles=STAFF)) == 403
    older = provider.token("carol", groups=STAFF)
    assert status(cluster[2], older) == 200
    with bearer(older).events(cluster[1], "type=lifecycle") as events:
        assert status(cluster[2], provider.token("carol", groups=None)) == 403
        wait_until_closed(events)
    assert status(cluster[1], older) == 403
    configure(cluster, {"oidc.groups.claim": "roles"})
    assert status(cluster[2], provider.token("carol", roles=STAFF)) == 200


@pytest.mark.extension("oidc")
def test_bad_tokens_are_refused(cluster: Cluster, provider: Provider) -> None:
    def part(value: object) -> str:
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    good = provider.token("dave", groups=STAFF)
    header, payload, signature = good.split(".")
    claims = jwt.decode(good, provider.key).claims
    symmetric = f"{part({'alg': 'HS256', 'kid': provider.key.kid})}.{payload}"
    changes: list[dict[str, Any]] = [
        *({"exp": time.time() - age} for age in (1, 3600)),
        *({name: time.time() + 3000} for name in ("nbf", "iat")),
        *({name: value} for name in ("iss", "aud", "sub", "exp", "iat") for value in (None, "", ["x"])),
        {"iss": OTHER_SITE},
        {"aud": "web"},
        {"aud": ["another-application", "lxd"]},
    ]
    bad = {str(change): provider.token("dave", groups=STAFF, **change) for change in changes} | {
        "unsigned": f"{part({'alg': 'none', 'kid': provider.key.kid})}.{payload}.",
        "stripped": f"{header}.{payload}.",
        "altered": f"{header}.{part(claims | {'sub': 'bob'})}.{signature}",
        "another key": jwt.encode({"alg": "RS256", "kid": provider.key.kid}, claims, new_key()),
        "HMAC": f"{symmetric}.{part(hmac.digest(provider.key.as_pem(private=False), symmetric.encode(), 'sha256'))}",
        "opaque": "opaque",
        "garbage": "\xe9.\xe9.\xe9",
    }
    malformed: list[object] = [["alg"], "alg", {"alg": []}, {"alg": "RS256", "crit": 1}, b"\xff"]
    bad |= {str(value): f"{part(value)}.{payload}.{signature}" for value in malformed}
    with closing(Client()) as client:  # On one connection, which must not inherit the trust of an earlier request.
        found = {
            name: client.request(cluster[2], "GET", "/1.0", None, bearer(token).headers, reuse=True)[0]
            for name, token in ({"good": good} | bad).items()
        }
    assert found == {"good": 200} | dict.fromkeys(bad, 401)


def test_id_and_logout_tokens_give_no_access(cluster: Cluster, provider: Provider) -> None:
    provider.set_user("ida", STAFF)
    issued = provider.issue("ida")
    assert status(cluster[2], issued["access_token"]) == 200
    configure(cluster, {"oidc.audience": ""})  # The client is then the audience, as it is of these tokens.
    logout = provider.token("ida", aud="cli", events={"http://schemas.openid.net/event/backchannel-logout": {}})
    for token in (issued["id_token"], logout):
        with pytest.raises(ApiError, match="is no access token"):
            bearer(token).call(cluster[2], "GET", "/1.0/profiles")


def test_blocked_user_is_refused_whatever_the_provider_says(cluster: Cluster, provider: Provider) -> None:
    secret = log_in(cluster[1], provider, "erin")
    cluster[1].patch("/1.0/auth/identities/oidc/erin@example.org", {"blocked": True})
    catch_up(cluster)
    assert (status(cluster[2], secret), renew(cluster[2], secret)) == (403, 403)
    code, text = bearer(provider.token("erin", groups=STAFF)).request(cluster[2], "GET", "/1.0")
    assert (code, "is blocked" in text) == (403, True)
    with pytest.raises(ApiError, match="is blocked"):
        log_in(cluster[2], provider, "erin")


@pytest.mark.release
def test_terminal_ends_after_the_token(cluster: Cluster, provider: Provider, instance: str) -> None:
    """The terminal is opened with only its secret, on a member that has never seen the token."""
    lifetimes = (2**power for power in range(10))  # A slow machine needs a longer one.
    body = {"command": ["sleep", "1000"], "interactive": True, "wait-for-websocket": True}
    configure(cluster, {"oidc.connection_grace": "1"})

    def overtime() -> list[float]:
        expiry = time.time() + next(lifetimes)
        client = bearer(provider.token("fred", groups=STAFF, exp=expiry))
        operation = client.call(cluster[1], "POST", f"/1.0/instances/{instance}/exec", body, wait=False)
        url = f"/1.0/operations/{operation['id']}/websocket?secret="
        secrets = operation["metadata"]["fds"]
        with (
            suppress(StopIteration),
            client.events(cluster[1], "type=lifecycle") as events,
            ANONYMOUS.websocket(cluster[2], url + secrets["control"]),
            ANONYMOUS.websocket(cluster[2], url + secrets["0"]) as terminal,
        ):
            wait_until_closed(terminal)
            closed_at = time.time()
            wait_until_closed(events)
            return [closed_at - expiry]
        return []

    assert within(60, "the terminal is opened and closed", overtime)[0] >= 1


def test_user_mints_nothing_that_outlasts_the_login(cluster: Cluster, provider: Provider) -> None:
    client = bearer(provider.token("gina", groups=STAFF))
    with pytest.raises(ApiError, match="cannot create a login link"):
        client.call(cluster[1], "POST", "/1.0/logins")
    body = {"name": "spare", "type": "client", "token": True}
    token = client.call(cluster[1], "POST", "/1.0/certificates", body, wait=False)["metadata"]
    assert 0 < datetime.fromisoformat(token["expiresAt"]).timestamp() - time.time() <= 7200


def test_code_works_once_and_only_for_its_page(cluster: Cluster, provider: Provider) -> None:
    behind_balancer = Client(headers={"Host": cluster[1].address})
    body = authorize(cluster[1], provider, "hana")
    assert ANONYMOUS.request(cluster[1], "POST", "/oidc/callback", body | {"verifier": "v" * 43})[0] == 403
    assert ANONYMOUS.request(cluster[1], "POST", "/oidc/callback", body, {"Origin": OTHER_SITE})[0] == 403
    secret = behind_balancer.call(cluster[2], "POST", "/oidc/callback", body)["secret"]
    catch_up(cluster)
    for member in cluster.members:
        assert status(member, secret) == 200
        assert behind_balancer.request(member, "POST", "/oidc/callback", body)[0] == 403

    begun = ANONYMOUS.call(cluster[1], "POST", "/oidc/login")
    code = query_of(provider.approve(begun["url"].replace("nonce=", "nonce=other"), "hana"))["code"]
    with pytest.raises(ApiError, match="started on another page"):
        ANONYMOUS.call(cluster[1], "POST", "/oidc/callback", {"code": code, "verifier": begun["verifier"]})


def test_login_leads_to_no_other_site(cluster: Cluster, provider: Provider) -> None:
    lures = "&".join(f"{name}={OTHER_SITE}" for name in ("path", "next", "redirect_uri", "state"))
    for path in ("/oidc/login", "/oidc/callback"):
        response = head_of(cluster[1], f"{path}?{lures}", {"Host": "other.example"})
        assert response.headers["Location"].startswith("/ui/#") and "Set-Cookie" not in response.headers
    begun = ANONYMOUS.call(cluster[1], "POST", f"/oidc/login?{lures}", {"redirect_uri": OTHER_SITE})
    assert query_of(begun["url"])["redirect_uri"] == f"https://{cluster[1].address}/oidc/callback"
    assert ANONYMOUS.request(cluster[1], "POST", "/oidc/login", None, {"Origin": OTHER_SITE})[0] == 403
    elsewhere = authorize(cluster[1], provider, "ivan", Client(headers={"Host": "other.example"}))
    assert ANONYMOUS.request(cluster[1], "POST", "/oidc/callback", elsewhere)[0] == 403


@pytest.mark.extension("oidc_client_secret")
def test_confidential_client_needs_its_secret(cluster: Cluster, provider: Provider) -> None:
    assert status(cluster[2], log_in(cluster[2], provider, "jack")) == 200
    configure(cluster, {"oidc.client.secret": ""})
    with pytest.raises(ApiError, match=r"check oidc\.client\.id and oidc\.client\.secret"):
        log_in(cluster[2], provider, "jack")
    history = json.dumps(cluster[1].get("/1.0/history"))
    assert "oidc.client.secret" in history and CLIENT_SECRET not in history
    configure(cluster, {"oidc.client.id": "cli"})
    assert status(cluster[2], log_in(cluster[2], provider, "jack")) == 200


@pytest.mark.extension("oidc_scopes")
def test_provider_tells_only_what_the_scopes_ask_for(cluster: Cluster, provider: Provider) -> None:
    assert status(cluster[2], log_in(cluster[2], provider, "kate")) == 200
    configure(cluster, {"oidc.scopes": "openid email"})
    assert status(cluster[2], log_in(cluster[2], provider, "kate")) == 403


@pytest.mark.slow
def test_session_lasts_while_the_provider_confirms_it(cluster: Cluster, provider: Provider) -> None:
    with provider.changed(lifetime=1):
        kept, demoted, removed = (log_in(cluster[1], provider, user) for user in ("kept", "demoted", "removed"))
    provider.set_user("demoted", [])
    provider.set_user("removed", None)
    cluster[2].kill()
    cluster[2].start().wait_ready()
    catch_up(cluster)
    within(60, "the last session expires", lambda: status(cluster[2], removed) == 403)
    assert renew(cluster[2], kept + "x") == 403
    within(60, "the session is renewed", lambda: renew(cluster[2], kept) == 200)
    assert [renew(cluster[2], secret) for secret in (kept, demoted, removed)] == [200, 200, 403]
    assert [status(cluster[2], secret) for secret in (kept, demoted, removed)] == [200, 403, 403]
    assert provider.refreshes("kept") == 1

    def history(author: str) -> list[str]:
        entries = cluster[2].get(f"/1.0/history?author={author}")["entries"]
        return [event["action"] for entry in entries for event in entry["events"]]

    within(60, "the history", lambda: "login-deleted" in history("removed@example.org"))
    assert "identity-updated" in history("demoted@example.org")
    assert history("kept@example.org") == ["identity-created", "login-created"]
    assert "Renew login" in str(cluster[2].get("/1.0/history?author=login-renewal"))
    assert "login-renewal" not in str(cluster[2].get("/1.0/history"))


def test_unsetting_the_issuer_ends_all_access(cluster: Cluster, provider: Provider) -> None:
    secret = log_in(cluster[1], provider, "lena")
    token = provider.token("lena", groups=STAFF)
    with bearer(token).events(cluster[2], "type=lifecycle") as events:
        configure(cluster, {"oidc.issuer": ""})
        wait_until_closed(events)
    assert status(cluster[2], token) == 403
    assert b"off without oidc.issuer" in cluster[1].command("doctor", check=False).stdout
    configure(cluster, provider.settings)
    assert (status(cluster[2], token), status(cluster[2], secret)) == (200, 403)


@pytest.mark.release
def test_chromium_logs_in_renews_and_is_locked_out(cluster: Cluster, provider: Provider) -> None:
    provider.set_user("mia", STAFF)
    with chromium(cluster) as browser:
        ui = Ui(browser, cluster[2])
        ui.page.goto(f"{ui.origin}/oidc/callback?state=forced&code=of-an-attacker")
        ui.see("not started in this tab")
        ui.load("/profiles")
        ui.button("Log in with single sign-on").click()
        ui.page.locator("[name=login]").fill("mia")
        ui.page.locator("[name=password]").fill("any")
        ui.button("Sign-in").click()
        ui.button("Continue").click()
        ui.see_user("mia@example.org")
        assert ui.page.url.startswith(f"{ui.origin}/ui/profiles")
        assert ui.page.context.cookies(ui.origin) == []

        with provider.changed(lifetime=2):
            ui.page.goto(f"{ui.origin}/oidc/login", wait_until="commit")  # The provider remembers the user.
            ui.button("Use the link").click()
            within(60, "the first token is over", lambda: provider.refreshes("mia") >= 2)
            id = ui.page.evaluate("localStorage['lxd-node.session']").partition(".")[0]
            provider.set_user("mia", None)
        within(60, "the session is deleted", lambda: f"/1.0/logins/{id}" not in cluster[2].get("/1.0/logins"))
        ui.see("Your login has expired or was revoked")


class Incus:
    """An incus client with a configuration of its own."""

    def __init__(self, suite: str, member: Daemon, provider: Provider, home: Path) -> None:
        self._argv = [*host_of(member).enter, "timeout", str(scaled_timeout(120)), str(incus_client(suite))]
        self._environment = member.environment | {"INCUS_CONF": str(home), "BROWSER": "none"}
        self._provider = provider

    def run(self, *arguments: str, user: str = "") -> str:
        """Return a command's output. If it asks for a login, log in as `user`, or else return "login needed"."""
        output = ""
        with subprocess.Popen(
            [*self._argv, *arguments],
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process:
            for line in process.stdout or ():
                output += line
                if line.startswith("URL: ") and not user:
                    process.terminate()
                    return "login needed"
                if line.startswith("URL: "):
                    self._provider.approve(line.split()[1], user)
        assert process.returncode == 0, output
        return output


@pytest.mark.release
@pytest.mark.parametrize("suite", INCUS_SUITES)
def test_incus_logs_in_refreshes_and_is_locked_out(
    cluster: Cluster, provider: Provider, instance: str, suite: str, tmp_path: Path
) -> None:
    def expire_token() -> None:
        """Age the stored token. A short lifetime could also end a new one before the client has used it."""
        path = tmp_path / "oidctokens/sso.json"
        expired = provider.token(suite, groups=STAFF, exp=time.time() - 1)
        path.write_text(json.dumps(json.loads(path.read_text()) | {"access_token": expired}))

    provider.set_user(suite, [])
    incus = Incus(suite, cluster[1], provider, tmp_path)
    incus.run("remote", "add", "sso", cluster[1].address, "--accept-certificate", user=suite)
    assert f"auth_user_name: {suite}@example.org" in incus.run("info", "sso:")
    with pytest.raises(AssertionError, match="not authorized"):
        incus.run("list", "sso:")

    provider.set_user(suite, STAFF)
    expire_token()
    assert incus.run("exec", f"sso:{instance}", "--", "sh", "-c", "echo hello | tee /note") == "hello\n"
    assert provider.refreshes(suite) == 1
    assert incus.run("file", "pull", f"sso:{instance}/note", "-") == "hello\n"

    provider.set_user(suite, None)
    expire_token()
    assert incus.run("list", "sso:") == "login needed"


@pytest.mark.release
@pytest.mark.parametrize("suite", INCUS_SUITES)
def test_incus_still_enrols_with_a_token(cluster: Cluster, provider: Provider, suite: str, tmp_path: Path) -> None:
    with_address = [cluster[1].address, "--accept-certificate", "--auth-type=tls", "--token"]
    for name, arguments in {"plain": [], "address": with_address}.items():
        token = cluster[1].lxc("config", "trust", "add", "--name", f"{suite}-{name}").stdout.decode().split()[-1]
        incus = Incus(suite, cluster[1], provider, tmp_path / name)
        assert incus.run("remote", "add", "far", *arguments, token) != "login needed"
        assert "auth_user_method: tls" in incus.run("info", "far:")


@pytest.mark.release
def test_outage_and_key_rotation_need_no_restart(cluster: Cluster, provider: Provider, tmp_path: Path) -> None:
    member = cluster[2]
    old = provider.token("nina", groups=STAFF)
    assert status(member, old) == 200
    with provider.changed(lifetime=1):
        secret = log_in(member, provider, "olaf")

    with provider.changed(is_down=True):
        within(60, "logins fail", lambda: ANONYMOUS.request(member, "POST", "/oidc/login")[0] == 503)
        within(60, "renewals fail", lambda: renew(member, secret) == 503)
        assert status(member, provider.token("nina", groups=STAFF)) == 200
        assert b"Cannot use the identity provider" in member.command("doctor", check=False).stdout
        token = member.lxc("config", "trust", "add", "--name", "laptop").stdout.decode().split()[-1]
        laptop = Client.generate(tmp_path / "laptop")
        laptop.lxc(member, "remote", "add", "far", token)
        assert "default" in laptop.lxc(member, "profile", "list", "far:")
    assert (renew(member, secret), status(member, secret)) == (200, 200)

    provider.rotate_key()
    new = provider.token("nina", groups=STAFF)
    for one in cluster.members:
        within(60, "the new key is accepted", lambda one=one: status(one, new) == 200)
        assert status(one, old) == 401
