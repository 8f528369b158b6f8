"""Attacks by local users and joining servers on what the `lxd-node` command opens, prints and logs."""

import json
import os
from pathlib import Path

import pytest

from lxdnode.node.tls.keypair import generate, save
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness.daemons import PASSWORD, ApiError, Daemon
from tests.harness.tls_clients import curl

pytestmark = pytest.mark.slow
_ACCOUNT = 12345


@pytest.mark.parametrize("name", ["pipe", "link"])
def test_database_backup_rejects_fifo_or_symlink_of_other_user(server: Daemon, tmp_path: Path, name: str) -> None:
    """The backup contains the key that signs logins, which grants root."""
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / "link").symlink_to("pipe")
    os.lchown(tmp_path / name, _ACCOUNT, _ACCOUNT)
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as theirs:
        done = server.command("cluster", "backup", str(tmp_path / name), check=False)
        assert not theirs.read()
    assert b"owned by another user" in done.stderr


def test_log_omits_image_secret(server: Daemon) -> None:
    """The secret is still valid after a failed download."""
    source = {"type": "image", "protocol": "lxd", "server": "https://127.0.0.1:1", "fingerprint": "a" * 64}
    with pytest.raises(ApiError, match="Unable to connect"):
        server.post("/1.0/images", {"source": source | {"secret": "5ec2e7"}})
    server.get("/1.0")
    assert "Unable to connect" in server.output()
    assert "5ec2e7" not in server.output()


def test_log_file_is_not_world_accessible(tmp_path: Path) -> None:
    """The log contains download URLs, including passwords."""
    daemon = Daemon(tmp_path / "d").start("--logfile", str(tmp_path / "log"))
    try:
        daemon.wait_ready()
    finally:
        daemon.stop()
    assert (tmp_path / "log").stat().st_mode & 0o007 == 0


def join(server: Daemon, folder: Path, name: str, version: str = "") -> int:
    """Send the first request of a join, which makes the joiner's key trusted, and return the HTTP status."""
    if not server.get("/1.0/cluster")["enabled"]:
        server.put("/1.0/cluster", {"server_name": "first", "enabled": True})
    pair = generate()
    save(folder, "joiner", pair)
    joiner = {"name": name, "address": f"{pair.fingerprint[:9]}:1", "password": PASSWORD, "level": SCHEMA_VERSION}
    joiner |= {"version": version, "member_config": [["storage-pool", "default", "source", ""]]}
    (folder / "body").write_text(json.dumps(joiner))
    url, files = f"https://{server.address}/internal/cluster/accept", (folder / "joiner.crt", folder / "joiner.key")
    return curl(server, "-H", "Content-Type: application/json", "-d", f"@{folder / 'body'}", url, pair=files)[0]


def test_status_and_history_escape_control_characters_of_joiner(server: Daemon, tmp_path: Path) -> None:
    assert join(server, tmp_path, "[hidden]\u200b", "[/x]\x1b[2K\x1b[1A") == 200
    for style in ("table", "csv"):
        output = server.command("cluster", "status", "--format", style).stdout.decode()
        assert r"[hidden]\u200b" in output
        assert "\x1b" not in output
    history = server.command("history", "--diff", "--since", "0").stdout.decode()
    assert r"[hidden]\u200b" in history and "\u200b" not in history
