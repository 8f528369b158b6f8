"""Diagnostic check of accounts, roles and groups."""

from collections.abc import Iterator

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.auth import accounts, common_roles, directory, groups, root_access
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.records.auth import CREDENTIALS, GROUPS, PASSWORD, PROVIDER_GROUPS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.settings.oidc import GROUPS_CLAIM
from lxdnode.node.settings.settings import value_of


def check_access(context: Context) -> Iterator[Finding]:
    """Check for possibly stolen passwords, groups whose members can become root, and ignored provider groups.

    This call blocks.
    """
    view = context.view
    for account in directory.list_all(view, PASSWORD):
        credentials = view.get(CREDENTIALS, account.id)
        if credentials and credentials.wrong_codes >= accounts.SUSPICIOUS_WRONG_CODES and not account.record.blocked:
            reset = shell_command("lxd-node auth reset", account.name)
            yield Finding(
                FindingType.REPEATED_WRONG_CODES,
                "moderate",
                f'Someone who has the password or a login of account "{account.name}" has entered '
                f"{credentials.wrong_codes} wrong codes in a row. The password may be stolen",
                f"Ask {account.name} to change the password on the Account page, or run: {reset}",
                account.name,
                url("auth", "identities", PASSWORD, account.id),
                cluster_wide=True,
            )
    used = {id for holder in common_roles.list_holders(view) for id in holder.groups}
    for group in filter(None, (view.get(GROUPS, id) for id in sorted(used))):
        for project, cause, remedy in root_access.openings(view, groups.permission_grants(view, group.permissions)):
            yield Finding(
                FindingType.ROLE_AMOUNTS_TO_ROOT,
                "moderate",
                f'The members of group "{group.name}" can become root on the hosts, '
                f'because project "{project}" {cause}',
                remedy,
                f"{group.name}: {project}",
                url("projects", project),
                cluster_wide=True,
            )
    mapped = [name for name, mapping in view.all(PROVIDER_GROUPS) if groups.names_of(view, mapping.groups)]
    if mapped and not value_of(view, context.member, GROUPS_CLAIM):
        yield Finding(
            FindingType.PROVIDER_GROUPS_IGNORED,
            "low",
            f'The identity provider\'s group "{min(mapped)}" is mapped to a group here, but the mapping has no '
            f"effect because {GROUPS_CLAIM} is not set",
            f"Name the claim that lists a user's groups, as in: lxd-node config set {GROUPS_CLAIM} groups",
            cluster_wide=True,
        )
