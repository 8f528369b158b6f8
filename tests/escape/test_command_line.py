"""Accounts of the host and joining servers against the `lxd-node` command: what it opens, prints and logs."""

import os
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon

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


def test_the_log_has_no_secret_of_a_token(server: Daemon) -> None:
    """A download that fails has not used it up."""
    source = {"type": "image", "protocol": "lxd", "server": "https://127.0.0.1:1", "fingerprint": "a" * 64}
    with pytest.raises(ApiError, match="Unable to connect"):
        server.post("/1.0/images", {"source": source | {"secret": "5ec2e7"}})
    server.get("/1.0")
    assert "Unable to connect" in server.output()
    assert "5ec2e7" not in server.output()


def test_the_file_of_the_log_is_not_for_all_accounts(tmp_path: Path) -> None:
    """It has the URLs of downloads, with their passwords."""
    daemon = Daemon(tmp_path / "d").start("--logfile", str(tmp_path / "log"))
    try:
        daemon.wait_ready()
    finally:
        daemon.stop()
    assert (tmp_path / "log").stat().st_mode & 0o007 == 0
