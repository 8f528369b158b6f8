"""Accounts of the host and joining servers against the `lxd-node` command: what it opens, prints and logs."""

import json
import os
from pathlib import Path

import pytest

from lxdnode.node.wire.keypair import make, save
from lxdnode.raft.transaction import LEVEL
from tests.cluster.test_server import curl
from tests.harness.daemons import PASSWORD, ApiError, Daemon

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


def join(server: Daemon, folder: Path, name: str, version: str = "") -> int:
    """The status of the first step of a join, after which that server's key is trusted."""
    if not server.get("/1.0/cluster")["enabled"]:
        server.put("/1.0/cluster", {"server_name": "first", "enabled": True})
    pair = make()
    save(folder, "joiner", pair)
    joiner = {"name": name, "address": f"{pair.fingerprint[:9]}:1", "password": PASSWORD, "level": LEVEL}
    joiner |= {"version": version, "member_config": [["storage-pool", "default", "source", ""]]}
    (folder / "body").write_text(json.dumps(joiner))
    url, files = f"https://{server.address}/internal/cluster/accept", (folder / "joiner.crt", folder / "joiner.key")
    return curl(server, "-H", "Content-Type: application/json", "-d", f"@{folder / 'body'}", url, pair=files)[0]


def test_a_joiner_does_not_hide_in_the_only_list_that_has_it(server: Daemon, tmp_path: Path) -> None:
    assert join(server, tmp_path, "[hidden]\u200b", "[/x]\x1b[2K\x1b[1A") == 200
    for style in ("table", "csv"):
        said = server.command("cluster", "status", "--format", style).stdout.decode()
        assert r"[hidden]\u200b" in said
        assert "\x1b" not in said
    history = server.command("history", "--diff", "--since", "0").stdout.decode()
    assert r"[hidden]\u200b" in history and "\u200b" not in history
