"""The `acme.*` settings as a whole: parse them, and check that they are complete."""

import re
from collections.abc import Collection
from dataclasses import dataclass, field

from lxdnode.drivers.config import is_true
from lxdnode.node.errors import Invalid
from lxdnode.node.records.acme import ACME_ACCOUNTS, ACME_CERTIFICATES, CURRENT, Account
from lxdnode.node.settings import acme_keys as keys
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View


@dataclass(frozen=True)
class AcmeSettings:
    """The values of the `acme.*` keys. `provider` is "" if the challenge is HTTP-01."""

    domain: str
    email: str
    ca_url: str
    http_address: str
    provider: str
    resolvers: list[str]
    environment: dict[str, str] = field(repr=False)


def read(view: View) -> AcmeSettings | None:
    """Return the ACME settings, or None if `acme.domain` is not set.

    Raises:
        Invalid: The settings are malformed or incomplete. This cannot happen with committed settings.
    """

    def get(key: str) -> str:
        return value_of(view, 0, key)

    environment = _parse_environment(get(keys.ENVIRONMENT))
    if not get(keys.DOMAIN):
        return None
    if not (get(keys.EMAIL) and is_true(get(keys.AGREE_TOS))):
        raise Invalid(
            f"{keys.DOMAIN} needs {keys.EMAIL} and {keys.AGREE_TOS}=true. Set those two keys first, or in the same "
            "command"
        )
    uses_dns = get(keys.CHALLENGE) == keys.DNS_01
    if uses_dns != bool(get(keys.PROVIDER)):
        raise Invalid(f"{keys.CHALLENGE}={keys.DNS_01} and {keys.PROVIDER} need each other. Set both, or neither")
    return AcmeSettings(
        domain=get(keys.DOMAIN),
        email=get(keys.EMAIL),
        ca_url=get(keys.CA_URL),
        http_address=get(keys.HTTP_ADDRESS),
        provider=get(keys.PROVIDER),
        resolvers=get(keys.RESOLVERS).replace(",", " ").split(),
        environment=environment,
    )


def _parse_environment(text: str) -> dict[str, str]:
    """Parse `acme.provider.environment`. This is not the key's validator, whose errors quote the value."""
    environment = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if match := re.fullmatch(r"(\w+)=([^\0]*)", line):
            environment[match[1]] = match[2]
        elif line:
            raise Invalid(f"cannot set '{keys.ENVIRONMENT}': line {number} does not have the form NAME=VALUE")
    return environment


def apply_change(tx: Tx, changed: Collection[str]) -> None:
    """React to changed `acme.*` keys: retry a failed certificate order at once, or clean up if ACME is now off.

    Raises:
        Invalid: The new settings are incomplete.
    """
    if not any(key.name in changed for key in keys.KEYS):
        return
    settings = read(tx)
    if (account := tx.get(ACME_ACCOUNTS, CURRENT)) is None:
        return
    if settings is None:
        tx.delete(ACME_ACCOUNTS, CURRENT)
        tx.delete(ACME_CERTIFICATES, CURRENT)
    elif account.failures:
        tx.put(ACME_ACCOUNTS, CURRENT, Account(private_key=account.private_key))
