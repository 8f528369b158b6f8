"""Diagnostic check of roles and groups."""

from collections.abc import Iterator

from lxdnode.node.auth import common_roles, groups
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.records.auth import GROUPS, PROVIDER_GROUPS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.settings.oidc import GROUPS_CLAIM
from lxdnode.node.settings.settings import value_of


def check_access(context: Context) -> Iterator[Finding]:
    """Check for groups that allow more than they seem to, and for mappings that have no effect. Blocks."""
    view = context.view
    used = {id for holder in common_roles.list_holders(view) for id in holder.groups}
    for group in filter(None, (view.get(GROUPS, id) for id in sorted(used))):
        for project in common_roles.unconfined_projects(view, groups.permission_grants(view, group.permissions)):
            yield Finding(
                FindingType.ROLE_AMOUNTS_TO_ROOT,
                "moderate",
                f'Group "{group.name}" may configure instances in project "{project}", which is not restricted. '
                "Its members can become root on the hosts",
                f"Run: lxc project set {project} restricted=true",
                f"{group.name}: {project}",
                url("projects", project),
                cluster_wide=True,
            )
    mapped = [name for name, mapping in view.all(PROVIDER_GROUPS) if groups.names_of(view, mapping.groups)]
    if mapped and not value_of(view, context.member, GROUPS_CLAIM):
        yield Finding(
            FindingType.PROVIDER_GROUPS_IGNORED,
            "low",
            f'The provider\'s group "{min(mapped)}" is mapped, but {GROUPS_CLAIM} is not set',
            f"Name the claim that lists a user's groups, as in: lxc config set {GROUPS_CLAIM} groups",
            cluster_wide=True,
        )
