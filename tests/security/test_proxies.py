"""Attacks by container root on the host process of its proxy device."""

import os
import socket
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from lxdnode.drivers.devices.proxy import supervisor
from lxdnode.drivers.devices.proxy.address import Address
from lxdnode.drivers.devices.proxy.forkproxy import Forward
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.process import Process
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import ApiError, within
from tests.harness.echo import serve, talk
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

EVIL = "import os; open('/loaded', 'w').write(str(os.getuid()))\n"


@pytest.fixture
def box(guest: Guest) -> Iterator[Guest]:
    guest.power("start")
    yield guest


def process(box: Guest) -> Path:
    """Return the /proc directory of the proxy process."""
    (note,) = (box.server.directory / "devices" / box.name).glob("proxy.*")
    return Path("/proc", note.read_text().split()[0])


def test_proxy_runs_unprivileged_outside_container(box: Guest) -> None:
    box.add_devices(px={"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:80"})
    result = process(box)
    status = dict(line.split(":\t", 1) for line in (result / "status").read_text().splitlines())
    assert (status["Uid"].split(), status["Groups"].strip(), status["NoNewPrivs"]) == (["65534"] * 4, "", "1")
    assert {status[kind] for kind in ("CapInh", "CapPrm", "CapEff", "CapAmb")} == {"0" * 16}
    assert box.server.process is not None
    for kind in ("mnt", "pid", "user"):
        assert (result / "ns" / kind).readlink() == Path(f"/proc/{box.server.process.pid}/ns/{kind}").readlink()


async def test_proxy_imports_no_python_module_from_container(box: Guest, tmp_path: Path) -> None:
    """The first connection to a host name imports a module, which must not be looked up in the container."""
    library = Path(sysconfig.get_path("stdlib")).relative_to("/")
    for name in ("encodings/idna.py", "stringprep.py", "traceback.py", "linecache.py"):
        module = box.rootfs / library / name
        module.parent.mkdir(parents=True, exist_ok=True)
        module.write_text(EVIL)
    loaded = box.rootfs / "loaded"
    loaded.touch()
    loaded.chmod(0o666)
    init = Process.open(box.server.get(f"{box.url}/state")["pid"])
    assert init is not None
    listen, connect = Address("tcp", "127.0.0.1", 8080), Address("tcp", "localhost", 80)
    forward = Forward([listen], [connect], False, None, None, None, False, tmp_path / "pid")
    await supervisor.start(forward, init)
    try:
        with pytest.raises(AssertionError):
            talk([], "tcp:127.0.0.1:8080", "hello")
        assert loaded.read_text() == ""
    finally:
        supervisor.stop(tmp_path / "pid")


async def test_proxy_does_not_enter_process_that_reused_init_pid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Container root can make init exit and cycle PIDs until a host process gets its PID.

    The container's port would then lead to the host's private services.
    """
    own = Process.open(os.getpid())
    assert own is not None
    ended = await trio.lowlevel.open_process(["true"])
    former = Process(own.pid, os.pidfd_open(ended.pid))
    await ended.wait()
    listen, connect = Address("tcp", "127.0.0.1", 18080), Address("tcp", "127.0.0.1", 80)
    forward = Forward([listen], [connect], False, None, None, None, False, tmp_path / "pid")
    with pytest.raises(DriverError, match="the container has stopped"):
        await supervisor.start(forward, former)
    monkeypatch.setattr(supervisor, "start_time", lambda pid: 1)  # The PID is reused just after the daemon's check.
    with pytest.raises(DriverError, match="the container has stopped"):
        await supervisor.start(forward, own)
    assert not forward.file.exists()


def test_proxy_does_not_connect_to_host_socket_through_symlink(box: Guest, directory: Path) -> None:
    outside, init = directory / "shared/socket", Path("/proc", str(box.server.get(f"{box.url}/state")["pid"]))
    outside.parent.mkdir()
    outside.parent.chmod(0o711)
    shared = {"type": "disk", "source": str(outside.parent), "path": "/mnt/shared", "readonly": "true"}
    box.add_devices(px={"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "unix:/run/there"}, shared=shared)
    enter = host_of(box.server).enter
    with serve([], f"unix:{outside}"):
        roots = (outside, f"../../../../..{outside}", f"/proc/1/root{outside}")
        for link in (*roots, "/mnt/shared/socket", "/etc/hostname", "/dev/null"):
            assert box.run(f"ln -sfn {link} /run/there")[0] == 0
            with pytest.raises(AssertionError, match="closed without an answer|reset"):
                talk(enter, "tcp:127.0.0.1:8080", "hello")
    assert box.run("mkdir /run/own && ln -sfn own/socket /run/there")[0] == 0
    root = int((init / "uid_map").read_text().split()[1])
    with serve([], "unix:socket", user=root, directory=f"{init}/root/run/own"):
        assert talk(enter, "tcp:127.0.0.1:8080", "hello").endswith(" hello")


def test_proxy_does_not_create_socket_on_host_through_symlink(box: Guest, tmp_path: Path) -> None:
    """The directory of the listen address is a symlink."""
    tmp_path.chmod(0o777)
    assert box.run(f"mkdir -p {tmp_path} && ln -s {tmp_path} /run/out")[0] == 0
    device = {"type": "proxy", "listen": "unix:/run/out/s", "connect": "tcp:127.0.0.1:80", "bind": "container"}
    box.add_devices(px=device | {"uid": "5", "mode": "0600"})
    assert list(tmp_path.iterdir()) == []
    assert box.run(f"stat -c '%F %u %g %a' {tmp_path}/s") == (0, "socket 5 0 600\n")
    box.add_devices(px={"type": "none"})
    assert box.run(f"ls {tmp_path}") == (0, "")


def test_container_bound_proxy_does_not_replace_host_socket(box: Guest, outside: Outside) -> None:
    """A symlink leads to a shared directory that container root cannot modify.

    If the socket were replaced, host services would connect to the container.
    """
    present = outside.path / "there"
    with socket.socket(socket.AF_UNIX) as own:
        own.bind(str(present))
    before = present.stat()
    box.add_devices(shared={"type": "disk", "source": str(outside.path), "path": "/mnt"})
    assert box.run("ln -s /mnt /run/app")[0] == 0
    with pytest.raises(ApiError, match="Permission denied"):
        box.add_devices(
            px={"type": "proxy", "listen": "unix:/run/app/there", "connect": "tcp:127.0.0.1:80", "bind": "container"}
        )
    assert present.stat() == before


@pytest.mark.release
def test_tcp_to_udp_session_is_closed_after_client_disconnects(box: Guest) -> None:
    """A UDP server never closes a session, so a few thousand clients would exhaust the proxy's connections."""
    box.add_devices(
        px={"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "udp:127.0.0.1:8053", "bind": "container"}
    )
    descriptors = process(box) / "fd"
    with serve(host_of(box.server).enter, "udp:127.0.0.1:8053"):
        assert box.run("echo hello | timeout 1 nc 127.0.0.1 8080")[1].startswith("udp:127.0.0.1:8053 hello")
        held = len(list(descriptors.iterdir()))
        within(15, "both sockets are closed", lambda: len(list(descriptors.iterdir())) == held - 2)


@pytest.mark.release
def test_proxy_udp_port_cannot_be_bound_twice(box: Guest) -> None:
    """The last socket bound would get all datagrams, whether it belongs to a host user or another proxy."""
    device = {"type": "proxy", "listen": "udp:127.0.0.1:8053", "connect": "udp:127.0.0.1:53"}
    box.add_devices(px=device)
    account = [*host_of(box.server).enter, "setpriv", "--reuid=12345"]
    with pytest.raises(AssertionError), serve(account, device["listen"]):
        pass
    with pytest.raises(ApiError, match="Address already in use"):
        box.add_devices(second=device)


_VANISH = """\
import socket, time
with socket.create_connection(("127.0.0.1", 8080)) as client:
    client.sendall(b"hello")
    assert client.makefile("rb").read()
    time.sleep(0.5)  # The server's end is acknowledged.
    client.setsockopt(socket.IPPROTO_TCP, 19, 1)  # TCP_REPAIR: it closes without a word.
"""


@pytest.mark.release
def test_session_is_closed_after_client_vanishes(box: Guest) -> None:
    """Otherwise a remote attacker could occupy all connections forever, even after the server closed them."""
    box.add_devices(px={"type": "proxy", "listen": "tcp:127.0.0.1:8080", "connect": "tcp:127.0.0.1:80"})
    descriptors = process(box) / "fd"
    with serve(["nsenter", f"--net={process(box)}/ns/net"], "tcp:127.0.0.1:80"):
        subprocess.run([*host_of(box.server).enter, sys.executable, "-c", _VANISH], check=True)
    held = len(list(descriptors.iterdir()))
    within(30, "both sockets are closed", lambda: len(list(descriptors.iterdir())) == held - 2)
