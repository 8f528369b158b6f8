"""A test Ceph cluster with one monitor, one file-backed OSD and an optional manager for usage queries.

/etc/ceph is not modified. Clients find the cluster through `environment`.
"""

import json
import os
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.harness.daemons import within
from tests.harness.namespaces import Host

_SETTINGS = """
[global]
fsid = {fsid}
mon host = {address}
public addr = {address}
auth allow insecure global id reclaim = false
mon allow pool size one = true
mon allow pool delete = true
osd pool default size = 1
osd pool default min size = 1
osd pool default pg num = 8
osd crush chooseleaf type = 0
mgr disabled modules = balancer,crash,devicehealth,orchestrator,pg_autoscaler,progress,rbd_support,telemetry,volumes
bluestore cache autotune = false
bluestore cache size = 134217728
osd memory target = 939524096
debug ms = 0/0
debug mon = 0/0
debug osd = 0/0
debug paxos = 0/0
debug rocksdb = 0/0
debug bluestore = 0/0
debug objecter = 0/0
debug rbd = 0/0
# A virtual machine may be sixteen times slower.
osd heartbeat grace = 120
mon osd report timeout = 900
mon data avail crit = 1
mon lease = 30
keyring = {directory}/$name.key
run dir = {directory}
admin socket = {directory}/$name.socket
log file = {directory}/$name.log
mon data = {directory}/mon
osd data = {directory}/osd
mgr data = {directory}/mgr
"""
_ALL = ("--cap", "mon", "allow *", "--cap", "osd", "allow *", "--cap", "mgr", "allow *")


class Ceph:
    """A Ceph cluster that runs in the network namespace of `host`, if given."""

    def __init__(self, directory: Path, host: Host | None) -> None:
        self._directory = directory
        self._host = host
        self._daemons: list[subprocess.Popen[bytes]] = []
        self.environment = {"CEPH_CONF": str(directory / "ceph.conf")}

    @property
    def settings(self) -> str:
        """The content of ceph.conf."""
        return Path(self.environment["CEPH_CONF"]).read_text()

    def run(self, *command: str, stdin: str = "") -> str:
        """Run a Ceph client command on the cluster's host and return its output."""
        enter = self._host.enter if self._host else []
        environment = os.environ | self.environment
        return subprocess.check_output([*enter, *command], env=environment, input=stdin, text=True, timeout=300)

    def up(self, *, managed: bool = False) -> None:
        """Create the cluster and wait until its OSD is up."""
        place, fsid = self._directory, str(uuid.uuid4())
        address = self._host.address if self._host else "127.0.0.1"
        for name in ("osd", "mgr"):
            (place / name).mkdir(parents=True)
        (place / "ceph.conf").write_text(_SETTINGS.format(fsid=fsid, address=address, directory=place))
        admin, monitor = str(place / "client.admin.key"), str(place / "mon.one.key")
        self.run("ceph-authtool", "-C", admin, "--gen-key", "-n", "client.admin", *_ALL)
        self.run("ceph-authtool", "-C", monitor, "--gen-key", "-n", "mon.", "--cap", "mon", "allow *")
        self.run("ceph-authtool", monitor, "--import-keyring", admin)
        self.run("monmaptool", "--create", "--add", "one", address, "--fsid", fsid, str(place / "map"))
        self.run("ceph-mon", "--mkfs", "-i", "one", "--monmap", str(place / "map"), "--keyring", monitor)
        self._start("ceph-mon", "one")
        self._add_disk()
        within(60, "the OSD is up", lambda: "1 up" in self.run("ceph", "osd", "stat"))
        if managed:
            keys = self.run("ceph", "auth", "get-or-create", "mgr.one", "mon", "allow profile mgr", "osd", "allow *")
            (place / "mgr.one.key").write_text(keys)
            self._start("ceph-mgr", "one")
            within(60, "ceph-mgr reports the OSD", lambda: '"num_osds":1' in self.run("ceph", "df", "-f", "json"))

    def resume(self) -> None:
        """Restart the monitor and the OSD after a reboot and wait until an OSD pool responds."""
        self._start("ceph-mon", "one")
        self._start("ceph-osd", "0")
        self.run("rados", "ls", "--pool", self.run("rados", "lspools").split()[0])

    def _add_disk(self) -> None:
        disk, name = self._directory / "osd/block", str(uuid.uuid4())
        secret = self.run("ceph-authtool", "--gen-print-key").strip()
        disk.touch()
        os.truncate(disk, 8 << 30)
        self.run("ceph", "osd", "new", name, "-i", "-", stdin=f'{{"cephx_secret": "{secret}"}}')
        key = str(self._directory / "osd.0.key")
        self.run("ceph-authtool", "-C", key, "-n", "osd.0", "--add-key", secret)
        self.run("ceph-osd", "-i", "0", "--mkfs", "--osd-uuid", name, "--osd-objectstore", "bluestore")
        self._start("ceph-osd", "0")

    def _start(self, daemon: str, name: str) -> None:
        enter, output = self._host.enter if self._host else [], subprocess.DEVNULL
        command = [*enter, daemon, "-f", "-i", name]
        environment = os.environ | self.environment
        self._daemons.append(subprocess.Popen(command, env=environment, stdout=output, stderr=output))
        (self._directory / f"{daemon}.pid").write_text(str(self._daemons[-1].pid))

    def down(self) -> None:
        """Kill the Ceph daemons. Their data stays in the directory."""
        for daemon in reversed(self._daemons):
            daemon.kill()
            daemon.wait()
        self._daemons.clear()


@contextmanager
def running(directory: Path, host: Host | None = None) -> Iterator[Ceph]:
    """Run a cluster with a manager during the block."""
    created = Ceph(directory, host)
    try:
        created.up(managed=True)
        yield created
    finally:
        created.down()


def set_full(pool: str, *, is_full: bool) -> None:
    """Give an OSD pool a quota that it exceeds, or remove the quota, and wait for the effect. This needs a manager."""
    subprocess.run(["ceph", "osd", "pool", "set-quota", pool, "max_bytes", "1" if is_full else "0"], check=True)

    def has_effect() -> bool:
        pools = json.loads(subprocess.check_output(["ceph", "osd", "pool", "ls", "detail", "--format", "json"]))
        [flags] = [entry["flags_names"] for entry in pools if entry["pool_name"] == pool]
        return ("full_quota" in flags) == is_full

    within(60, "the monitor applies the quota", has_effect)
