"""The patch of the daemons whose state directories are saved."""

from datetime import timedelta
from functools import partial

from lxdnode.node.auth import accounts
from lxdnode.node.offsite_backups import coverage, manager
from lxdnode.node.tls import keypair
from lxdnode.raft import node
from lxdnode.raft.storage.compaction import Limits


def prepare_for_saving() -> None:
    """Let certificates and invitations last for 200 years, write Raft snapshots early, and back up without delay."""
    keypair._YEARS = 200
    # Also valid in the past, for a test machine whose clock is behind.
    defaults = keypair.generate.__defaults__ or ()
    keypair.generate.__defaults__ = (*defaults[:-1], timedelta(days=3650))
    accounts.INVITATION_LIFETIME = timedelta(days=200 * 365).total_seconds()
    manager._MIN_INTERVAL = 1
    vars(coverage).update(_CONFIGURATION_INTERVAL=0)
    vars(node).update(Limits=partial(Limits, snapshot_entries=70, trail_entries=10))
