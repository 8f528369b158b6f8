"""Diagnostic check of the notification channels."""

from lxdnode.drivers.suggestions import shell_command
from lxdnode.node.diagnostics.finding_types import FindingType
from lxdnode.node.diagnostics.findings import Context, Finding
from lxdnode.node.notifications import channels
from lxdnode.node.records.notifications import CHANNELS


async def check_notifications(context: Context) -> list[Finding]:
    """Check that the latest message to each channel was accepted."""
    notifier = context.require_daemon().notifier
    return [
        Finding(
            FindingType.NOTIFICATIONS_NOT_DELIVERED,
            "moderate",
            f'Cannot send to notification channel "{channel.name}": {error}',
            "Fix the receiving server or the channel's configuration, and run: "
            + shell_command("lxd-node notification test", channel.name),
            channel.name,
            channels.url(channel.name),
            cluster_wide=True,
        )
        for id, channel in context.view.all(CHANNELS)
        if (error := notifier.delivery(id).error)
    ]
