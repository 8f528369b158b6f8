"""SFTP access to containers: ownership, confinement, and the end of a session."""

import ctypes
import os
import shutil
import subprocess
import threading
import uuid
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from tests.harness.containers import ContainerFactory, RunningContainer
from tests.harness.daemons import ApiError, Cluster, within
from tests.harness.projects import temporary_project
from tests.harness.restricted import Client
from tests.harness.sftp import Sftp, SftpError

pytestmark = pytest.mark.slow


def session(box: RunningContainer) -> Sftp:
    return Sftp(box.api, f"/1.0/instances/{box.name}/sftp")


def servers(box: RunningContainer) -> list[Path]:
    """Return the /proc directories of the SFTP servers that the container's member has started."""
    assert box.holder.process is not None
    tasks = Path(f"/proc/{box.holder.process.pid}/task").glob("*/children")
    children = [Path("/proc", pid) for task in tasks for pid in task.read_text().split()]
    return [child for child in children if (child / "comm").read_text() == "sftp-server\n"]


def opens_special_file_in_a_race(sftp: Sftp, root: Path) -> bool:
    """Read a path that alternates between a file and a FIFO, and return whether the server opened the FIFO."""
    (root / "swapped").write_text("x")
    os.mkfifo(root / "spare")
    pinned, done, opened = os.open(root / "spare", os.O_PATH), threading.Event(), threading.Event()
    fifo, libc, exchange = f"/proc/self/fd/{pinned}", ctypes.CDLL(None), 2

    def swap() -> None:
        while not done.is_set():
            libc.renameat2(-1, bytes(root / "swapped"), -1, bytes(root / "spare"), exchange)

    def wait_for_reader() -> None:
        os.close(os.open(fifo, os.O_WRONLY))
        opened.set()

    threads = [threading.Thread(target=swap), threading.Thread(target=wait_for_reader)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(500):
            with suppress(SftpError):
                sftp.read("/swapped")
        return opened.is_set()
    finally:
        done.set()
        reader = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
        for thread in threads:
            thread.join()
        os.close(reader)
        os.close(pinned)


def test_sftp_is_confined_to_the_container_while_running_and_stopped(either: RunningContainer, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("host")
    either.run("sh", "-c", f"ln -s {secret} /link; ln -s ../../../../../../../../.. /up; mkfifo /fifo")
    either.run("sh", "-c", "ln -s ../root/next /etc/dangling; ln -s /created /root/next")
    with session(either) as sftp:
        sftp.write("/dev/shm-note", b"in a mount")
        sftp.write("/note", b"running")
        sftp.chown("/note", 5, 6)
        for content in (b"through two links", b"shorter"):
            sftp.write("/etc/dangling", content)
            assert sftp.read("/created") == content
        assert either.run("cat", "/dev/shm-note") == "in a mount"
        assert either.run("stat", "-c", "%u %g %a", "/note") == "5 6 644\n"
        assert sftp.read("/proc/sys/kernel/hostname") == f"{either.name}\n".encode()
        for path in ("/link", f"/up{secret}", f"../../../..{secret}", f"/proc/self/root{secret}", "/fifo", "/dev/zero"):
            with pytest.raises(SftpError):
                sftp.read(path)
        with pytest.raises(SftpError, match="Permission denied"):
            sftp.write("/proc/1/oom_score_adj", b"500")
        either.api.put(f"{either.url}/state", {"action": "stop", "force": True})
        assert sftp.is_closed()
    with session(either) as sftp:
        assert (sftp.read("/note"), sftp.owner("/note")) == (b"running", (5, 6))
        sftp.write("/up/later", b"stopped")
        with pytest.raises(SftpError):
            sftp.write("/link", b"changed")
        # A device node from an image would be opened outside the container's device cgroup.
        rootfs = either.holder.mounted / f"storage-pools/default/containers/{either.name}/rootfs"
        assert not opens_special_file_in_a_race(sftp, rootfs)
        either.api.put(f"{either.url}/state", {"action": "start"})
        assert sftp.is_closed()
    assert either.run("stat", "-c", "%u %g %s", "/later") == "0 0 7\n"
    assert secret.read_text() == "host"
    within(10, "the SFTP servers have exited", lambda: not servers(either))


@pytest.mark.release
def test_session_survives_a_snapshot_and_ends_before_a_move(make: ContainerFactory, cluster: Cluster) -> None:
    box = make()
    box.api.put(f"{box.url}/state", {"action": "stop", "force": True})
    with session(box) as sftp:
        box.api.lxc("snapshot", box.name)
        sftp.write("/note", b"acknowledged")
        box.api.lxc("move", box.name, "--target", "m3")
        assert sftp.is_closed()
    with session(box) as sftp:
        assert sftp.read("/note") == b"acknowledged"
    assert box.api.request("GET", f"/1.0/instances/{box.name}/sftp")[0] == 400
    with pytest.raises(ApiError, match="not found"):
        Sftp(box.api, "/1.0/instances/missing/sftp")


def test_session_follows_the_clients_access(make: ContainerFactory, cluster: Cluster, tmp_path: Path) -> None:
    box = make()
    url, client = f"/1.0/instances/{box.name}/sftp", Client.generate(tmp_path / "client")
    with temporary_project(box.api, "other") as project:
        client.trust(cluster.members, [project])
        with pytest.raises(ApiError, match='"error_code":403'):
            Sftp(box.api, url, client.connect(box.api))
        box.api.patch(client.url, {"projects": ["default"], "restricted": True})
        with within(10, "the client has access", lambda: Sftp(box.api, url, client.connect(box.api))) as sftp:
            sftp.write("/note", b"allowed")
            box.api.delete(client.url)
            assert sftp.is_closed()


@pytest.mark.release
def test_lxc_file_mount(make: ContainerFactory, tmp_path: Path) -> None:
    box, data = make(), os.urandom(3 * 2**20)
    command = ["lxc", "file", "mount", f"{box.name}/root", str(tmp_path)]
    with subprocess.Popen(command, env=box.api.environment, stdout=subprocess.DEVNULL) as mount:
        try:
            within(30, "the directory is mounted", partial(os.path.ismount, tmp_path))
            (tmp_path / "directory").mkdir()
            (tmp_path / "first").write_bytes(data)
            (tmp_path / "first").rename(tmp_path / "directory/second")
            (tmp_path / "link").symlink_to("directory/second")
            (tmp_path / "link").chmod(0o600)
            assert shutil.disk_usage(tmp_path).total > 0
            assert box.run("stat", "-L", "-c", "%s %a %u", "/root/link") == f"{len(data)} 600 0\n"
            assert (tmp_path / "link").read_bytes() == data
        finally:
            subprocess.run(["umount", "--lazy", tmp_path], check=False)
            mount.kill()


def test_stopped_container_shows_its_volumes_read_only(either: RunningContainer, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("host")
    box = either
    api = box.api
    volume = f"data-{uuid.uuid4().hex[:8]}"
    api.post(f"/1.0/storage-pools/default/volumes/custom?target={box.holder.name}", {"name": volume})

    def attach(name: str, source: str, *keys: str) -> None:
        api.lxc("config", "device", "add", box.name, name, "disk", "pool=default", f"source={source}", *keys)

    attach("data", volume, "path=/data")
    box.run("sh", "-c", "cd /data; mkdir sub; echo kept > sub/note; chown 5:6 sub/note; chmod 600 sub/note")
    box.run("sh", "-c", f"cd /data; ln -s {secret} link; ln -s ../../../../../../../.. up; ln -s / trap")
    box.run("sh", "-c", "echo root > /note; ln -s /data/sub /shortcut")
    api.lxc("stop", "--force", box.name)
    attach("part", f"{volume}/sub", "path=/new/part", "readonly=true")
    attach("file", f"{volume}/sub/note", "path=/new/file")
    attach("trap", f"{volume}/trap", "path=/trap")
    forbidden = ("/data/link", f"/data/up{secret}", f"/data/../../..{secret}", f"/trap{secret}", "/new/part/../link")
    with session(box) as sftp:
        for path in ("/data/sub/note", "/shortcut/note", "/new/part/note", "/new/file"):
            assert (sftp.read(path), sftp.owner(path)) == (b"kept\n", (5, 6))
            _status, headers, content = api.request("GET", f"{box.url}/files?path={path}")
            assert (content, headers["x-lxd-uid"], headers["x-lxd-gid"]) == (b"kept\n", "5", "6")
        assert sftp.read("/data/up/note") == b"root\n"
        for path in forbidden:
            with pytest.raises(SftpError):
                sftp.read(path)
            assert api.request("GET", f"{box.url}/files?path={path}")[2] != b"host"
        with pytest.raises(SftpError):
            sftp.write("/data/sub/note", b"changed")
        with pytest.raises(ApiError, match="Start the container to change their files"):
            api.call("POST", f"{box.url}/files?path=/data/other", b"new")
        sftp.write("/note", b"the root disk is still writable")
        assert [entry["name"] for entry in api.get(f"{box.url}/directory?path=/data/sub")["entries"]] == ["note"]
        assert box.holder.process is not None
        assert "/rootfs/data" not in Path(f"/proc/{box.holder.process.pid}/mountinfo").read_text()
        api.lxc("storage", "volume", "snapshot", "default", volume, "before")
        api.lxc("storage", "volume", "restore", "default", volume, "before")
        assert sftp.is_closed()
    api.lxc("file", "pull", "-r", f"{box.name}/data/sub", str(tmp_path))
    assert (tmp_path / "sub/note").read_text() == "kept\n"
    for name in ("data", "part", "file", "trap"):
        api.lxc("config", "device", "remove", box.name, name)
    api.lxc("storage", "volume", "delete", "default", volume)
