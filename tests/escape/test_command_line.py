"""Accounts of the host and joining servers against the `lxd-node` command: what it opens, prints and logs."""

import os
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon

pytestmark = pytest.mark.slow
_ACCOUNT = 12345


@pytest.mark.parametrize("name", ["pipe", "link"])
def test_a_backup_of_the_store_goes_into_nothing_that_an_account_has_laid_there(
    server: Daemon, tmp_path: Path, name: str
) -> None:
    """With what signs logins it became root."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    os.lchown(tmp_path / name, _ACCOUNT, _ACCOUNT)
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as theirs:
        done = server.command("cluster", "backup", str(tmp_path / name), check=False)
        assert not theirs.read()
    assert b"another account" in done.stderr
