"""System call filters, sysctls, and keys that lxd-node does not support."""

import io
import json
import platform
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.harness.daemons import ApiError, Daemon
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

URL = "/1.0/instances/c1"
_I386_SIGPROCMASK = r"""
void _start(void) {
    long result;
    __asm__ volatile("int $0x80" : "=a"(result) : "a"(126), "b"(0), "c"(0), "d"(0));
    __asm__ volatile("syscall" : : "a"(60), "D"(-result));
}
"""
"""A 64-bit program that calls sigprocmask through the i386 ABI and exits with the errno."""


@pytest.fixture
def container(server: Daemon, fingerprint: str) -> Iterator[Daemon]:
    """The server, with the stopped container c1."""
    server.lxc("init", fingerprint, "c1")
    yield server
    server.lxc("delete", "--force", "c1")


def restart_with(server: Daemon, config: dict[str, str]) -> None:
    server.lxc("stop", "--force", "c1", check=False)
    server.patch(URL, {"config": config})
    server.put(f"{URL}/state", {"action": "start"})


def status(server: Daemon, *command: str) -> int:
    return server.lxc("exec", "-T", "c1", "--", *command, check=False).returncode


def output(server: Daemon, *command: str) -> str:
    return server.lxc("exec", "-T", "c1", "--", *command).stdout.decode().strip()


def test_denied_system_calls_fail(container: Daemon) -> None:
    restart_with(container, {"security.syscalls.deny": "sethostname errno 1", "security.syscalls.deny_compat": "true"})
    assert status(container, "hostname", "other") != 0
    with pytest.raises(ApiError, match='libseccomp does not know the system call "sethostnam"'):
        restart_with(container, {"security.syscalls.deny": "sethostnam errno 1"})
    unset = {"security.syscalls.deny": "", "security.syscalls.deny_compat": ""}
    restart_with(container, unset | {"security.syscalls.deny_default": "false"})
    assert status(container, "hostname", "other") == 0
    assert "Seccomp:\t0" in output(container, "cat", "/proc/1/status")


@pytest.mark.release
def test_calls_outside_the_allow_list_fail(container: Daemon) -> None:
    header = run("sh", "-c", "echo '#include <sys/syscall.h>' | gcc -dM -E -")
    calls = {word.removeprefix("__NR_") for word in header.split() if word.startswith("__NR_")}
    restart_with(container, {"security.syscalls.allow": "\n".join(sorted(calls - {"mkdir", "mkdirat"}))})
    assert status(container, "touch", "/root/file") == 0
    assert status(container, "mkdir", "/root/directory") != 0
    assert output(container, "ls", "/root") == "file"


@pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable: the test program needs x86_64")
def test_deny_compat_blocks_the_32_bit_abi(container: Daemon, tmp_path: Path) -> None:
    (tmp_path / "compat.c").write_text(_I386_SIGPROCMASK)
    run("gcc", "-static", "-nostdlib", "-o", str(tmp_path / "compat"), str(tmp_path / "compat.c"))
    container.lxc("file", "push", "--mode=755", str(tmp_path / "compat"), "c1/root/compat")
    restart_with(container, {})
    if status(container, "/root/compat") != 0:
        pytest.skip("this kernel has no i386 emulation")
    restart_with(container, {"security.syscalls.deny_compat": "true"})
    assert status(container, "/root/compat") == 38


@pytest.mark.extension("linux_sysctl")
@pytest.mark.parametrize("privileged", ["false", "true"])
def test_sysctls_apply_to_the_container_only(container: Daemon, privileged: str) -> None:
    files = ("/proc/sys/net/ipv4/ip_default_ttl", "/proc/sys/net/ipv4/conf/eth0/arp_ignore")
    on_host = run(*host_of(container).enter, "cat", *files)
    sysctls = {"linux.sysctl.net.ipv4.ip_default_ttl": "33", "linux.sysctl.net.ipv4.conf.eth0.arp_ignore": "2"}
    restart_with(container, sysctls | {"security.privileged": privileged})
    assert output(container, "cat", *files).split() == ["33", "2"]
    assert run(*host_of(container).enter, "cat", *files) == on_host
    with pytest.raises(ApiError, match='"linux.sysctl.vm.swappiness": this sysctl is not namespaced'):
        container.patch(URL, {"config": {"linux.sysctl.vm.swappiness": "1"}})
    with pytest.raises(ApiError, match="no_such"):
        restart_with(container, {"linux.sysctl.net.no_such": "1"})


@pytest.mark.release
@pytest.mark.parametrize(
    ("preseed", "name"),
    [
        ({"profiles": [{"name": "new", "config": {"limits.hugepages.16GB": "1GB"}}]}, "limits.hugepages.16GB"),
        ({"profiles": [{"name": "default", "config": {"cluster.future": "stop"}}]}, "cluster.future"),
    ],
)
def test_preseed_with_unsupported_key_is_rejected(server: Daemon, preseed: dict[str, Any], name: str) -> None:
    failed = server.command("init", "--preseed", stdin=json.dumps(preseed).encode(), check=False)
    assert failed.returncode and name in failed.stderr.decode()


def import_with(server: Daemon, directory: Path, config: dict[str, str], devices: dict[str, Any]) -> None:
    """Replace c1 with an import of its own backup, as another server would have written it."""
    server.lxc("export", "c1", str(directory / "old.tar"), "--compression=none")
    server.lxc("delete", "c1")
    with tarfile.open(directory / "old.tar") as old, tarfile.open(directory / "new.tar", "w") as new:
        for entry in old:
            content = old.extractfile(entry) if entry.isfile() else None
            if content and entry.name == "backup/index.yaml":
                described = yaml.safe_load(content)
                described["config"]["container"]["config"] |= config
                described["config"]["container"]["devices"] |= devices
                text = yaml.safe_dump(described).encode()
                content, entry.size = io.BytesIO(text), len(text)
            new.addfile(entry, content)
    server.lxc("import", str(directory / "new.tar"))


@pytest.mark.release
def test_unsupported_restrictions_block_start_of_imported_container(container: Daemon, tmp_path: Path) -> None:
    swappiness = Path("/proc/sys/vm/swappiness").read_text()
    config = {"limits.hugepages.16GB": "1GB", "cluster.future": "stop", "linux.sysctl.vm.swappiness": "13"}
    nic = {"type": "nic", "network": "lxdbr0", "name": "eth0", "security.acls": "web", "security.future": "true"}
    import_with(container, tmp_path, config | {"security.secureboot": "false"}, {"eth0": nic})
    container.lxc("config", "set", "c1", "user.note=edited", "security.privileged=true")
    with pytest.raises(ApiError, match='cannot enforce "limits.hugepages.16GB", "security.future" of device "eth0"'):
        container.put(f"{URL}/state", {"action": "start"})
    container.lxc("config", "unset", "c1", "limits.hugepages.16GB")
    container.lxc("config", "device", "unset", "c1", "eth0", "security.future")
    with pytest.raises(ApiError, match='Network ACL "web" does not exist'):
        container.put(f"{URL}/state", {"action": "start"})
    container.lxc("config", "device", "unset", "c1", "eth0", "security.acls")
    for _ in range(2):
        logged = len(container.output())
        restart_with(container, {})
        warnings = [line for line in container.output()[logged:].splitlines() if "unsupported configuration" in line]
        assert len(warnings) == 2
        assert "cluster.future" in warnings[0] and "linux.sysctl.vm.swappiness" in warnings[1]
    assert Path("/proc/sys/vm/swappiness").read_text() == swappiness


@pytest.mark.release
def test_key_without_effect_on_host_is_logged(container: Daemon) -> None:
    container.lxc("config", "device", "override", "c1", "root", "size=1GB")
    restart_with(container, {})
    assert any(
        "no effect on this host" in line and "does not support quotas" in line
        for line in container.output().splitlines()
    )
