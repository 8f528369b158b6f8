"""Diagnostic check of single sign-on."""

from functools import partial

from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.errors import Unavailable
from lxdnode.node.settings import oidc
from lxdnode.node.settings.settings import value_of


async def check_single_sign_on(context: Context) -> list[Finding]:
    """Check that the settings are complete, and that this member gets the identity provider's keys."""
    setting = partial(value_of, context.view, context.member)
    if not any(map(setting, oidc.TRUST_KEYS)):
        return []
    if missing := " and ".join(key for key in (oidc.ISSUER, oidc.CLIENT_ID) if not setting(key)):
        message = f"Single sign-on is off without {missing}"
        remedy = f"Set {missing}, or unset the other oidc.* keys"
        return [Finding(FindingType.SINGLE_SIGN_ON_INCOMPLETE, "low", message, remedy, cluster_wide=True)]
    try:
        if provider := context.require_daemon().node.trust.oidc.provider:
            await provider.rediscover()
    except Unavailable as error:
        remedy = (
            "Check that the identity provider is running, that oidc.issuer and core.proxy_https are correct, and that "
            "this member trusts the provider's CA"
        )
        return [Finding(FindingType.IDENTITY_PROVIDER_UNAVAILABLE, "moderate", str(error), remedy)]
    return []
