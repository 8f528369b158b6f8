"""The `acme.*` server configuration keys, which are those of LXD and Incus."""

import re
from collections.abc import Callable

from lxdnode.drivers.config import Key, boolean

AGREE_TOS = "acme.agree_tos"
CA_URL = "acme.ca_url"
CHALLENGE = "acme.challenge"
DOMAIN = "acme.domain"
EMAIL = "acme.email"
HTTP_ADDRESS = "acme.http.port"
PROVIDER = "acme.provider"
ENVIRONMENT = "acme.provider.environment"
RESOLVERS = "acme.provider.resolvers"
HTTP_01 = "HTTP-01"
DNS_01 = "DNS-01"

_LABEL = r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"
_HOST = r"([a-z0-9][a-z0-9.-]{0,252}|\[[0-9a-f:]{2,39}\])"
_SERVER = rf"{_HOST}(:\d{{1,5}})?"


def _matching(pattern: str, expected: str) -> Callable[[str], None]:
    def check(value: str) -> None:
        if value and not re.fullmatch(pattern, value, re.ASCII):
            raise ValueError(f"value must be {expected}")

    return check


def _http_address(value: str) -> None:
    match = re.fullmatch(r"([0-9.]{7,15}|\[[0-9a-f:]{2,39}\])?:([0-9]{1,5})", value)
    if value and not (match and 0 < int(match[2]) < 65536):
        raise ValueError("value must be :PORT or ADDRESS:PORT, such as :80")


KEYS = (
    Key(AGREE_TOS, boolean, "false", live=True, extension="acme", doc="Whether you agree to the ACME CA's terms"),
    Key(
        CA_URL,
        _matching(rf"https://{_SERVER}(/[!-~]*)?", "the https:// URL of an ACME directory"),
        "https://acme-v02.api.letsencrypt.org/directory",
        live=True,
        extension="acme",
        doc="URL of the ACME CA's directory",
    ),
    Key(
        CHALLENGE,
        _matching(f"{HTTP_01}|{DNS_01}", f"{HTTP_01} or {DNS_01}"),
        HTTP_01,
        live=True,
        doc=f"How the CA verifies the domain: {HTTP_01} or {DNS_01}",
    ),
    Key(
        DOMAIN,
        _matching(rf"(?!.{{254}})({_LABEL}\.)+(?!\d+$){_LABEL}", "one lowercase DNS name, such as lxd.example.com"),
        live=True,
        extension="acme",
        doc="DNS name for which a certificate is obtained and renewed",
    ),
    Key(
        EMAIL,
        _matching(r"[\w.+'=-]{1,64}@[\w.-]{1,180}", "an email address"),
        live=True,
        extension="acme",
        doc="Email address of the account at the ACME CA",
    ),
    Key(HTTP_ADDRESS, _http_address, ":80", live=True, doc="[address]:port on which members answer HTTP-01 challenges"),
    Key(
        PROVIDER,
        _matching(r"[a-z0-9-]{1,64}", 'a code from "lego dnshelp", such as rfc2136'),
        live=True,
        doc="lego's DNS provider for DNS-01 challenges",
    ),
    Key(
        ENVIRONMENT,
        live=True,
        secret=True,
        doc="Environment for lego, such as the provider's credentials: one NAME=VALUE per line",
    ),
    Key(
        RESOLVERS,
        _matching(rf"{_SERVER}(, ?{_SERVER}){{0,15}}", "comma-separated DNS servers, such as 192.0.2.53:53"),
        live=True,
        doc="Comma-separated DNS servers that find the public zone for DNS-01; by default those of the host",
    ),
)
