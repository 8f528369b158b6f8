"""The state directories of a cluster as a release has written them, which every later version must open.

Before a release, run `.venv/bin/python -m tests.harness.released_state` as root, and commit the archive. Never replace
that of a published release. The keys in it protect nothing.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from importlib.metadata import version
from pathlib import Path

from lxdnode.drivers.fence.control import Fence
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness import failover, offsite
from tests.harness.daemons import Cluster, Daemon
from tests.harness.namespaces import run
from tests.harness.results import ROOT
from tests.harness.servers import BRIDGE, POOL, PROFILE

ARCHIVES = ROOT / "tests/compat/releases"
_DIRECTORY = Path("/tmp/lxdn-released")
"""A state directory cannot be moved, because its database and its symlinks have absolute paths."""
_TAR = ("tar", "--directory", str(_DIRECTORY), "--xz", "--sparse", "--numeric-owner", "--xattrs", "--acls")


@contextmanager
def cluster_from(archive: Path | None) -> Iterator[Cluster]:
    """Run the three members in an archive, or three new servers."""
    with _DIRECTORY.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(_DIRECTORY, ignore_errors=True)
        _DIRECTORY.mkdir(mode=0o711)
        if archive:
            run(*_TAR, "--extract", "--file", str(archive))
        cluster = Cluster(_DIRECTORY, 3, f"lr{os.getpid():x}", "10.101.6")
        try:
            yield cluster.start()
        finally:
            cluster.stop()
            for member in cluster.members:
                Fence(member.directory).stop()
            shutil.rmtree(_DIRECTORY)


def lxc(member: Daemon, command: str, stdin: str = "") -> str:
    """Run an `lxc` command whose arguments have no spaces, and return its output."""
    return member.lxc(*command.split(), stdin=stdin.encode()).stdout.decode()


def boot(member: Daemon, name: str) -> None:
    """Start a container. The archives contain no programs, so it first gets this host's BusyBox."""
    lxc(member, f"file push --mode 755 {find_busybox()} {name}/bin/busybox")
    lxc(member, f"start {name}")


def _add_resources(cluster: Cluster) -> None:
    api = cluster[1]
    parts = assemble(find_busybox())
    root = tuple(replace(entry, content=b"") if entry.path == "bin/busybox" else entry for entry in parts.root)
    fingerprint = api.call("POST", "/1.0/images", unified(replace(parts, root=root)))["metadata"]["fingerprint"]
    lxc(api, f"image alias create bb {fingerprint}")
    for member in cluster.members:
        lxc(api, f"storage create fast btrfs size=256MiB --target {member.name}")
    lxc(api, "storage create fast btrfs")
    lxc(api, "network acl create open")
    lxc(api, "network acl rule add open ingress action=allow")
    lxc(api, "network create overlay0 --type overlay ipv4.address=10.96.0.1/24 ipv6.address=none")
    lxc(api, "project create shop --config restricted=true --config limits.instances=1")
    lxc(api, "init --empty only --project shop --storage default")
    api.command("auth", "group", "create", "on-call")
    api.command("auth", "group", "allow", "on-call", "viewer", "--project", "shop")
    offsite.add_target(api, "vault", _DIRECTORY / "vault")


def _add_instances(api: Daemon) -> None:
    """Create `web` with a volume, a snapshot and a backup, the protected `db`, and `deleted` in the trash."""
    lxc(api, "init bb web --target m1")
    lxc(api, "config device override web eth0 ipv4.address=10.95.0.77")
    lxc(api, "storage volume create default data --target m1")
    lxc(api, "storage volume attach default data web /mnt")
    boot(api, "web")
    lxc(api, "exec web tee /root/file /mnt/file", "saved")
    lxc(api, "stop --force web")
    lxc(api, "file delete web/bin/busybox")
    lxc(api, "snapshot web before")
    offsite.backup(api, "run", "web")
    lxc(api, "file push - web/root/file", "latest")

    failover.set_threshold(api, failover.PATIENT)
    lxc(api, "init bb db --target m2 --storage fast --network overlay0")
    lxc(api, "file push - db/root/file", "guarded")
    lxc(api, "config set db cluster.failover=true")
    failover.wait_protected(api, "db")

    lxc(api, "config set trash.retention 36500d")
    lxc(api, "init bb deleted --target m3")
    lxc(api, "file push - deleted/root/file", "kept")
    lxc(api, "delete deleted")


def main() -> None:
    """Write the archive of the present version."""
    with cluster_from(None) as cluster:
        _add_resources(cluster.form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE]))
        _add_instances(cluster[1])
        cluster.stop()
        ARCHIVES.mkdir(exist_ok=True)
        archive = ARCHIVES / f"{version('lxd-node')}.tar.xz"
        run(*_TAR, "--create", "--file", str(archive), "--exclude=m?/logs/*", "m1", "m2", "m3", "vault")


if __name__ == "__main__":
    main()
