"""Mount a hung FUSE file system and check that the daemon still responds."""

import inspect
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType

from tests.harness.attacks import hung_fuse
from tests.harness.attacks.guest import Guest


def python_command(module: ModuleType) -> list[str]:
    """Return a command that runs a module from its source text: container root cannot read a clone below /root."""
    return ["/usr/bin/python3", "-I", "-c", inspect.getsource(module)]


@contextmanager
def hung_fuse_mount(guest: Guest, *arguments: str, before: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Serve a hung FUSE file system as container root. `arguments` are its arguments; `before` runs just before."""
    pid = str(guest.server.get(f"{guest.url}/state")["pid"])
    before()
    inside = ["nsenter", "--target", pid, "--user", "--setuid", "0", "--setgid", "0"]
    with subprocess.Popen([*inside, *python_command(hung_fuse), *arguments], stdout=subprocess.PIPE) as attacker:
        try:
            assert attacker.stdout is not None
            assert attacker.stdout.readline() == b"deaf\n"
            yield
        finally:
            attacker.kill()


def mount_namespace(guest: Guest) -> str:
    """Return the path of the container's mount namespace."""
    return f"/proc/{guest.server.get(f'{guest.url}/state')['pid']}/ns/mnt"


def assert_responsive(guest: Guest) -> None:
    """Check for two seconds that the daemon responds, since the moment at which it could block is unknown."""
    for _ in range(20):
        guest.server.request("GET", "/1.0", timeout=5)
        time.sleep(0.1)
