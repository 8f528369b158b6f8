"""A real OpenID Connect provider, npm's oidc-provider, and a cluster that trusts it."""

import base64
import fcntl
import hashlib
import json
import re
import ssl
import subprocess
import time
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.parse import parse_qs, urlencode, urlsplit

from joserfc import jwt
from joserfc.jwk import RSAKey

from lxdnode.drivers.linux.netlink import network_namespace
from tests.harness.certificates import authority, issued
from tests.harness.daemons import Cluster, scaled_timeout, within
from tests.harness.namespaces import Host, run
from tests.harness.offsite_servers import TargetServer
from tests.harness.restricted import Client
from tests.harness.servers import POOL, PREFIX, PROFILE

_PACKAGE = Path(__file__).with_name("oidc_provider")
_PORT = 9443
CLIENT_SECRET = "a secret: with/odd+characters%"
OTHER_SITE = "https://other.example"
"""A site to which the provider also sends codes."""


def install_provider() -> None:
    """Install the provider's npm packages, unless they match the lock file."""
    stamp = _PACKAGE / "node_modules" / ".installed"
    with (_PACKAGE / "package-lock.json").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        wanted = lock.read()
        if not stamp.exists() or stamp.read_text() != wanted:
            subprocess.run(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=_PACKAGE, check=True)
            stamp.write_text(wanted)


def new_key() -> RSAKey:
    return RSAKey.generate_key(2048, auto_kid=True)


def bearer(token: str) -> Client:
    """Return a client that has no certificate, but an access token or a session secret."""
    return Client(headers={"Authorization": f"Bearer {token}"})


class Provider:
    """The provider, with the confidential client `web` and the public client `cli`.

    Attributes:
        authority: File with the certificate of its CA.
        settings: The server configuration with which to use it.
    """

    def __init__(self, directory: Path, host: Host, sites: list[str]) -> None:
        directory.mkdir()
        self._directory = directory
        self.issuer = f"https://{host.address}:{_PORT}"
        self.key = new_key()
        self.process = TargetServer(host, _PORT, ["node", f"{_PACKAGE}/provider.js", str(directory)], "", directory)
        self.settings = {
            "oidc.issuer": self.issuer,
            "oidc.client.id": "web",
            "oidc.client.secret": CLIENT_SECRET,
            "oidc.device.client.id": "cli",
            "oidc.audience": "lxd-node",
            "oidc.scopes": "openid email offline_access groups",
            "oidc.groups.claim": "groups",
            "oidc.connection_grace": "",
        }
        signer = authority()
        pair = issued(signer, host.address)
        self.authority = directory / "ca.crt"
        self.authority.write_text(signer.certificate)
        (directory / "grants").touch()
        self._state: dict[str, Any] = {}
        self._update(
            issuer=self.issuer,
            keys=[self.key.as_dict(private=True)],
            redirect_uris=[f"{site}/oidc/callback" for site in (*sites, OTHER_SITE)],
            secret=CLIENT_SECRET,
            tls={"cert": pair.certificate, "key": pair.key},
            users={},
            lifetime=3600,
        )

    def _update(self, **changes: object) -> None:
        self._state |= changes
        (self._directory / "state.new").write_text(json.dumps(self._state))
        (self._directory / "state.new").rename(self._directory / "state.json")

    @contextmanager
    def changed(self, **changes: object) -> Iterator[None]:
        """During the block, issue tokens with another `lifetime` in seconds, or drop all requests (`is_down`)."""
        before = {name: self._state.get(name) for name in changes}
        self._update(**changes)
        try:
            yield
        finally:
            self._update(**before)

    def set_user(self, name: str, groups: list[str] | None) -> None:
        """Add a user, change their groups, or with None remove them."""
        self._update(users=self._state["users"] | {name: groups})

    def rotate_key(self) -> None:
        """Restart with a new signing key, and without the old one."""
        with self.process.down():
            self.key = new_key()
            self._update(keys=[self.key.as_dict(private=True)])

    def refreshes(self, name: str) -> int:
        """Return how often a user's tokens have been refreshed."""
        return (self._directory / "grants").read_text().splitlines().count(f"{name} refresh_token")

    def token(self, user: str, **changes: object) -> str:
        """Return an access token as the provider would sign it, with some claims changed, or removed by None."""
        now = time.time()
        usual = {"iss": self.issuer, "aud": "lxd-node", "sub": user, "iat": now, "exp": now + 3600}
        claims = (
            usual | {"email": f"{user}@example.org", "email_verified": True, "groups": [], "scope": "email"} | changes
        )
        present = {name: value for name, value in claims.items() if value is not None}
        return jwt.encode({"alg": "RS256", "kid": self.key.kid}, present, self.key)

    def issue(self, user: str) -> dict[str, str]:
        """Log a user in to the client `cli`, and return the provider's own `access_token` and `id_token`."""
        client = {"client_id": "cli", "redirect_uri": f"{OTHER_SITE}/oidc/callback"}
        verifier = "v" * 43
        challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")
        request = {"response_type": "code", "scope": "openid email groups", "code_challenge_method": "S256"}
        callback = self.approve(f"{self.issuer}/auth?{urlencode(client | request)}&code_challenge={challenge}", user)
        code = parse_qs(urlsplit(callback).query)["code"][0]
        form = urlencode(client | {"grant_type": "authorization_code", "code": code, "code_verifier": verifier})
        with (
            network_namespace(f"/run/netns/{self.process.host.namespace}"),
            self._browser().open(f"{self.issuer}/token", form.encode(), scaled_timeout(60)) as response,
        ):
            return dict(json.load(response))

    def _browser(self) -> urllib.request.OpenerDirector:
        context = ssl.create_default_context(cafile=self.authority)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return urllib.request.build_opener(
            urllib.request.ProxyHandler({}),
            urllib.request.HTTPSHandler(context=context),
            urllib.request.HTTPCookieProcessor(),
            _StopAtCallback(),
        )

    def approve(self, url: str, user: str) -> str:
        """Submit the provider's forms as a user, and return the URL to which it redirects in the end, if any."""
        browser = self._browser()
        data = None
        with network_namespace(f"/run/netns/{self.process.host.namespace}"):
            for _ in range(8):
                try:
                    with browser.open(url, data, scaled_timeout(60)) as response:
                        page = response.read().decode()
                except HTTPError as stop:
                    with stop:
                        assert stop.headers["Location"], stop.read()
                        return stop.headers["Location"]
                if not (form := re.search(r'<form[^>]*action="([^"]+)"', page)):
                    return ""
                url = form[1]
                hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
                data = urlencode(hidden | {"login": user, "password": "any"}).encode()
        raise AssertionError(f"the provider does not let {user} in: {page}")


class _StopAtCallback(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *arguments: Any, **options: Any) -> urllib.request.Request | None:
        return None if "/oidc/callback?" in arguments[-1] else super().redirect_request(*arguments, **options)


def catch_up(cluster: Cluster) -> None:
    """Wait until all members have applied all changes so far. Authentication reads a member's own replica."""
    for member in cluster.members:
        within(
            60,
            "a current read",
            lambda reader=member: "x-lxd-node-stale" not in reader.request("GET", "/1.0/logins")[1],
        )


def configure(cluster: Cluster, config: dict[str, str]) -> None:
    """Change the server configuration, and wait for all members."""
    cluster[1].patch("/1.0", {"config": config})
    catch_up(cluster)


@contextmanager
def sso_cluster(directory: Path, members: int = 2) -> Iterator[tuple[Cluster, Provider]]:
    """Run a cluster with a pool, and a provider whose group `staff` are the cluster's administrators."""
    install_provider()
    cluster = Cluster(directory / "o", members, PREFIX + "o")
    host = Host(f"{PREFIX}osw", cluster.switch.host(250).address)
    provider = Provider(directory / "provider", host, [f"https://{member.address}" for member in cluster.members])
    for member in cluster.members:
        member.extra |= {"SSL_CERT_FILE": str(provider.authority), "no_proxy": "*", "NO_PROXY": "*"}
    try:
        profile = {"name": "default", "devices": {"root": PROFILE["devices"]["root"]}}
        cluster.start().form(storage_pools=[POOL], profiles=[profile])
        run("ip", "-n", host.namespace, "addr", "replace", f"{host.address}/24", "dev", "switch")
        permission = {"entity_type": "server", "url": "/1.0", "entitlement": "admin"}
        cluster[1].post("/1.0/auth/groups", {"name": "admins", "permissions": [permission]})
        cluster[1].post("/1.0/auth/identity-provider-groups", {"name": "staff", "groups": ["admins"]})
        with provider.process.running():
            configure(cluster, provider.settings)
            yield cluster, provider
    finally:
        cluster.stop()
