"""restic repositories for tests of off-site backups."""

import base64
import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from tests.harness.daemons import Daemon, within

KEY = "test-key-of-the-repository"
TARGETS = "/1.0/backup-targets"
BACKUPS = "/1.0/offsite-backups"


def _sealed(keys: bytes, plain: bytes) -> bytes:
    """Encrypt as restic's design document specifies. `keys` are those for AES, and k and r for Poly1305-AES."""
    nonce = os.urandom(16)
    text = Cipher(algorithms.AES(keys[:32]), modes.CTR(nonce)).encryptor().update(plain)
    mask = Cipher(algorithms.AES(keys[32:48]), modes.ECB()).encryptor().update(nonce)
    return nonce + text + Poly1305.generate_tag(keys[48:] + mask, text)


def create_repository(path: Path) -> Path:
    """Create an empty repository with `KEY`, which opens at once. Those of `restic init` take half a second of CPU."""
    for name in ("data", "index", "keys", "locks", "snapshots"):
        (path / name).mkdir(parents=True)

    def encoded(data: bytes) -> str:
        return base64.b64encode(data).decode()

    master = os.urandom(64)
    salt = os.urandom(64)
    keys = {"encrypt": encoded(master[:32]), "mac": {"k": encoded(master[32:48]), "r": encoded(master[48:])}}
    data = _sealed(hashlib.scrypt(KEY.encode(), salt=salt, n=2, r=1, p=1), json.dumps(keys).encode())
    key = json.dumps({"kdf": "scrypt", "N": 2, "r": 1, "p": 1, "salt": encoded(salt), "data": encoded(data)}).encode()
    (path / "keys" / hashlib.sha256(key).hexdigest()).write_bytes(key)
    config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": "3da3358b4dc173"}
    (path / "config").write_bytes(_sealed(master, json.dumps(config).encode()))
    return path


def add_target(server: Daemon, name: str, path: Path, **config: str) -> Path:
    """Add a target in a new directory, which does no maintenance by itself, and return that directory."""
    manual = {"verify.schedule": "@never", "prune.schedule": "@never"}
    server.post(
        TARGETS, {"name": name, "location": str(create_repository(path)), "key": KEY, "config": manual | config}
    )
    return path


def restic(repository: Path, *argv: str) -> bytes:
    """Run restic on a repository, as an administrator would without lxd-node."""
    environment = {**os.environ, "RESTIC_PASSWORD": KEY}
    command = ["restic", "--no-cache", "--repo", str(repository), *argv]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout


def backup(server: Daemon, *argv: str) -> str:
    """Run `lxd-node backup`, which must succeed, and return its output."""
    return server.command("backup", *argv).stdout.decode()


def refused(server: Daemon, *argv: str) -> str:
    """Run `lxd-node backup`, which must fail, and return its error output."""
    done = server.command("backup", *argv, check=False)
    assert done.returncode == 1, done
    return done.stderr.decode()


def backups_of(server: Daemon, name: str) -> list[dict[str, Any]]:
    """Return the backups of the objects with a name in all projects, newest first."""
    return list(server.get(f"{BACKUPS}?recursion=1&all-projects=true&name={name}"))


def status_of(server: Daemon, name: str) -> dict[str, Any]:
    """Return the state of the backups of the only object with a name, on the only target."""
    (state,) = (
        subject for subject in server.get("/1.0/backup-status?all-projects=true")["subjects"] if subject["name"] == name
    )
    return dict(state)


def locks(repository: Path) -> list[Path]:
    """Return the lock files of a repository."""
    return list(repository.glob("locks/" + "[0-9a-f]" * 64))


def start_backup(server: Daemon, name: str) -> str:
    """Start the backup of an instance, and return the URL of the operation."""
    return str(json.loads(server.request("POST", BACKUPS, {"name": name})[2])["operation"])


def wait_for_progress(server: Daemon, operation: str, text: str) -> None:
    """Wait until the progress of an operation contains a text."""
    within(60, text, lambda: text in (server.get(operation)["metadata"] or {}).get("backup_progress", ""))


def push_random(server: Daemon, path: str, mebibytes: int = 1) -> bytes:
    """Write data that does not compress to INSTANCE/PATH, and return it."""
    data = os.urandom(mebibytes << 20)
    instance, _, name = path.partition("/")
    server.post(f"/1.0/instances/{instance}/files?path=/{name}", data)
    return data


def read_file(server: Daemon, path: str) -> bytes:
    """Return the contents of INSTANCE/PATH."""
    instance, _, name = path.partition("/")
    return server.request("GET", f"/1.0/instances/{instance}/files?path=/{name}")[2]


def remove_everything(server: Daemon) -> None:
    """Delete all targets and all instances, which must be stopped."""
    for url in (*server.get(TARGETS), *server.get("/1.0/instances")):
        server.delete(url)
