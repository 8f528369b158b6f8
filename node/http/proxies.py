"""Select the HTTP proxy for downloads from the `core.proxy_*` settings, or else from the environment."""

import ipaddress
import os
from collections.abc import Callable
from dataclasses import dataclass
from typing import Self
from urllib.parse import SplitResult


@dataclass(frozen=True)
class Proxies:
    """Proxy configuration for outgoing HTTP requests.

    `http` and `https` are the proxy URLs per scheme, or "" for none. `ignored` is a comma-separated list of hosts to
    reach directly, where `*` matches all hosts and a domain includes its subdomains.
    """

    http: str = ""
    https: str = ""
    ignored: str = ""

    @classmethod
    def from_settings(cls, setting: Callable[[str], str]) -> Self:
        """Return the effective proxy configuration. `setting` looks up a server configuration key."""
        return cls(
            setting("core.proxy_http") or _environment("HTTP_PROXY"),
            setting("core.proxy_https") or _environment("HTTPS_PROXY"),
            setting("core.proxy_ignore_hosts") or _environment("NO_PROXY"),
        )

    def find(self, server: SplitResult) -> str:
        """Return the proxy URL to use for a server, or "" for a direct connection."""
        proxy = {"http": self.http, "https": self.https}.get(server.scheme, "")
        if not proxy or server.hostname is None or self._is_direct(server.hostname):
            return ""
        return proxy if "://" in proxy else f"http://{proxy}"

    def _is_direct(self, host: str) -> bool:
        if host == "localhost" or _is_loopback(host):
            return True
        domains = [entry.strip().lower().removeprefix(".") for entry in self.ignored.split(",")]
        return any(
            domain == "*" or host == domain or (domain != "" and host.endswith(f".{domain}")) for domain in domains
        )


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def _environment(name: str) -> str:
    return os.environ.get(name) or os.environ.get(name.lower()) or ""
