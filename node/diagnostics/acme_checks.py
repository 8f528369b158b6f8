"""Diagnostic check of the certificate for `acme.domain`."""

import time
from collections.abc import Iterator

from lxdnode.node.acme import lego
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.records.acme import ACME_ACCOUNTS, ACME_CERTIFICATES, CURRENT
from lxdnode.node.settings import acme


def check_acme(context: Context) -> Iterator[Finding]:
    """Check that this member could order a certificate, and that the latest order has succeeded. This blocks."""
    if (settings := acme.read(context.view)) is None:
        return
    if not lego.is_installed():
        yield Finding(FindingType.ACME_CLIENT_MISSING, "moderate", lego.MISSING, lego.INSTALL)
    account = context.view.get(ACME_ACCOUNTS, CURRENT)
    if account is None or not account.error:
        return
    message = f"Cannot obtain a certificate for {settings.domain}: {account.error}"
    is_urgent = False
    if current := context.view.get(ACME_CERTIFICATES, CURRENT):
        message += f". The current certificate is valid until {_minute(current.expires_at)}"
        is_urgent = time.time() > (current.renew_at + current.expires_at) / 2
    fix = (
        "Check the acme.provider keys"
        if settings.provider
        else f"Check that the certificate authority can reach port 80 of {settings.domain}"
    )
    yield Finding(
        FindingType.ACME_RENEWAL_FAILED,
        "high" if is_urgent else "moderate",
        message,
        f"{fix}. The next attempt is at {_minute(account.retry_at)}, or when an acme.* key changes",
        cluster_wide=True,
    )


def _minute(timestamp: float) -> str:
    return time.strftime("%F %T UTC", time.gmtime(timestamp))
