"""Servers for backup targets on a host of the tests: S3, SFTP and restic's REST protocol, and Debian 13's restic."""

import base64
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.harness.certificates import authority, issued
from tests.harness.daemons import within
from tests.harness.namespaces import Host, run

_ROOT = Path(__file__).parents[2]
SECRET = "s3cret/of+the:server@42"
"""The password or secret key of each server. It needs quoting in a URL."""


@dataclass
class TargetServer:
    """A running server.

    Attributes:
        location: The argument of `lxd-node backup target add`.
        repository: The directory in which the server keeps that repository. It does not exist at first.
        variables: The credentials, for the environment of that command.
        options: The options that the command needs.
    """

    host: Host
    port: int
    argv: Sequence[str]
    location: str
    repository: Path
    variables: dict[str, str] = field(default_factory=dict)
    options: Sequence[str] = ()
    own_variables: dict[str, str] = field(default_factory=dict)
    _process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        """Start the server, and wait until it listens."""
        environment = {**os.environ, "RCLONE_CONFIG": os.devnull, **self.own_variables}
        process = subprocess.Popen([*self.host.enter, *self.argv], env=environment, stdin=subprocess.DEVNULL)
        self._process = process
        listing = (*self.host.enter, "ss", "-Hltn", f"sport = :{self.port}")
        within(30, f"{self.argv[0]} listens", lambda: process.poll() is not None or run(*listing))
        assert process.returncode is None, f"{self.argv[0]} has ended"

    def stop(self) -> None:
        """Kill the server."""
        if self._process:
            self._process.kill()
            self._process.wait()

    @contextmanager
    def running(self) -> Iterator["TargetServer"]:
        """Run the server during the block."""
        try:
            self.start()
            yield self
        finally:
            self.stop()

    @contextmanager
    def down(self) -> Iterator[None]:
        """Refuse connections during the block."""
        self.stop()
        try:
            yield
        finally:
            self.start()


@contextmanager
def s3_server(directory: Path, host: Host, port: int = 9000) -> Iterator[TargetServer]:
    """Run rclone's S3 server, which has no bucket yet. The first use downloads it, so this is for `release` tests."""
    directory.mkdir(parents=True, exist_ok=True)
    address = f"{host.address}:{port}"
    argv = [
        str(_rclone_with_s3()),
        "serve",
        "s3",
        "--quiet",
        f"--addr={address}",
        "--dir-cache-time=2s",
        str(directory),
    ]
    variables = {"AWS_ACCESS_KEY_ID": "backup-user", "AWS_SECRET_ACCESS_KEY": SECRET}
    location = f"s3:http://{address}/backups/cluster"
    own = {"RCLONE_AUTH_KEY": f'"backup-user,{SECRET}"'}
    with TargetServer(
        host, port, argv, location, directory / "backups/cluster", variables, (), own
    ).running() as server:
        yield server


@contextmanager
def rest_server(directory: Path, host: Host, port: int = 8000, *, append_only: bool = False) -> Iterator[TargetServer]:
    """Run rclone's REST server with a login, and with a certificate of a private authority."""
    (directory / "data").mkdir(parents=True)
    signer = authority()
    pair = issued(signer, host.address)
    digest = base64.b64encode(hashlib.sha1(SECRET.encode()).digest()).decode()
    files = {"cert": pair.certificate, "key": pair.key, "htpasswd": f"backup-user:{{SHA}}{digest}\n"}
    for name, text in (files | {"ca.crt": signer.certificate}).items():
        (directory / name).write_text(text)
    address = f"{host.address}:{port}"
    argv = ["rclone", "serve", "restic", "--quiet", f"--addr={address}", "--cache-objects=false", f"{directory}/data"]
    argv += [f"--append-only={append_only}", *(f"--{name}={directory / name}" for name in files)]
    variables = {"RESTIC_REST_USERNAME": "backup-user", "RESTIC_REST_PASSWORD": SECRET}
    options = ("--ca-file", str(directory / "ca.crt"))
    location = f"rest:https://{address}/cluster"
    with TargetServer(host, port, argv, location, directory / "data/cluster", variables, options).running() as server:
        yield server


@contextmanager
def sftp_server(directory: Path, host: Host, port: int = 2222) -> Iterator[TargetServer]:
    """Run OpenSSH's server. The location is relative to `home`, and the keys are `host` and `identity`."""
    (directory / "home").mkdir(parents=True)
    Path("/run/sshd").mkdir(exist_ok=True)
    for name in ("host", "identity"):
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / name))
    settings = {
        "ListenAddress": f"{host.address}:{port}",
        "HostKey": directory / "host",
        "AuthorizedKeysFile": directory / "identity.pub",
        "StrictModes": "no",
        "PidFile": "none",
        "LogLevel": "ERROR",
        "Subsystem": f"sftp internal-sftp -d {directory}/home",
    }
    (directory / "sshd_config").write_text("".join(f"{name} {value}\n" for name, value in settings.items()))
    argv = ["/usr/sbin/sshd", "-D", "-e", "-f", str(directory / "sshd_config")]
    host_key = (directory / "host.pub").read_text().strip()
    options = ("--ssh-identity", str(directory / "identity"), "--ssh-host-key", host_key)
    location = f"sftp://root@{host.address}:{port}/~/cluster"
    with TargetServer(host, port, argv, location, directory / "home/cluster", {}, options).running() as server:
        yield server


def newer_restic() -> Path:
    """Return a directory for PATH that has only Debian 13's restic. The first use downloads it."""

    def unpack(directory: Path) -> None:
        script = 'source "$0/scripts/lib/environment"; unpack_debian_package trixie restic "$1"'
        subprocess.run(["bash", "-c", script, _ROOT, directory / "root"], check=True)
        (directory / "bin").mkdir(exist_ok=True)
        (directory / "root/usr/bin/restic").rename(directory / "bin/restic")
        shutil.rmtree(directory / "root")

    return _installed("restic", unpack).parent


def _rclone_with_s3() -> Path:
    """Return conda-forge's rclone. Debian's is too old to serve S3."""

    def create(directory: Path) -> None:
        assert shutil.which("micromamba"), "The S3 server comes from conda-forge. Install micromamba"
        channel = ("--override-channels", "--channel", "conda-forge")
        subprocess.run(["micromamba", "create", "-qy", "--prefix", directory, *channel, "rclone>=1.65"], check=True)

    return _installed("rclone", create)


def _installed(name: str, install: Callable[[Path], None]) -> Path:
    """Return a program that is kept in the virtual environment, where `install` puts it into DIRECTORY/bin once."""
    directory = Path(sys.prefix, "programs", name)
    directory.parent.mkdir(exist_ok=True)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (directory / "bin" / name).exists():
            shutil.rmtree(directory, ignore_errors=True)
            install(directory)
    return directory / "bin" / name
