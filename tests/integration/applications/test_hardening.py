"""What an application sees of its host name, of disks within disks, and of the settings that take privileges away."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.application_runs import (
    addresses,
    change_state,
    launch,
    run_in,
    script,
    wait_for_exit,
    wait_for_name,
    wait_for_output,
)
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import ApiError, Daemon
from tests.harness.oci_images import entry, shell
from tests.harness.projects import delete_containers
from tests.harness.registry import Registry
from tests.harness.servers import PROFILE

pytestmark = pytest.mark.slow
IDLE = "echo ready; while :; do sleep 1000 & wait; done"
PRIVILEGES = 'echo $(awk \'/^(CapEff|CapBnd|NoNewPrivs)/ {sub(/^0+/, "", $2); print "0" $2}\' /proc/self/status)'
"""Prints the effective set, the bounding set and the flag, each with one leading zero."""


@pytest.fixture(autouse=True)
def _clean_up(server: Daemon) -> Iterator[None]:
    yield
    delete_containers(server, "default")


def tmpfs(path: str, options: str = "") -> dict[str, str]:
    return {"type": "disk", "source": "tmpfs:", "path": path} | ({"raw.mount.options": options} if options else {})


def test_volume_with_mount_points_belongs_to_the_user(server: Daemon, registry: Registry) -> None:
    server.lxc("storage", "volume", "create", "default", "outer")
    image = shell().with_files({}, entry("data", uid=999, gid=999, mode=0o750)).with_config(User="joe")
    devices = {"outer": {"type": "disk", "pool": "default", "source": "outer", "path": "/data"}}
    devices["inner"] = tmpfs("/data/deep/inner")
    keys = script("touch /data/table && stat -c %u:%a /data /data/deep")
    with pytest.raises(ApiError, match="does not exist"):  # This start leaves the mount point behind.
        launch(server, registry, "nested", image, config=keys, devices=devices)
    server.lxc("config", "set", "nested", "oci.uid=postgres")
    change_state(server, "nested", "start")
    assert wait_for_exit(server, "nested").split() == ["999:750", "0:755"]


def test_host_name_is_not_published_on_the_network(server: Daemon, registry: Registry) -> None:
    names = "echo $(hostname) $(hostname -f) $HOSTNAME $(cat /etc/hostname /proc/sys/kernel/domainname)"
    keys = script(f"{names}; {IDLE}") | {"oci.hostname": "mx", "oci.domainname": "example.com"}
    launch(server, registry, "mail", config=keys)
    expected = "mx mx.example.com mx mx example.com"
    assert wait_for_output(server, "mail", "ready") == f"{expected}\nready\n"
    assert run_in(server, "mail", names) == expected
    wait_for_name(server, "mail", "mail", set(addresses(server, "mail")))


@pytest.mark.parametrize("has_init", ["false", pytest.param("true", marks=pytest.mark.release)])
def test_dropped_capabilities_are_not_regained(server: Daemon, registry: Registry, has_init: str) -> None:
    keys = script(f"trap 'exit 7' USR1; {PRIVILEGES}; {IDLE}") | {"oci.init": has_init, "oci.stop_signal": "USR1"}
    keys |= {"oci.capabilities": "CHOWN,SETUID", "oci.no_new_privileges": "true"}
    launch(server, registry, "limited", config=keys)
    assert wait_for_output(server, "limited", "ready") == "081 081 01\nready\n"
    assert run_in(server, "limited", PRIVILEGES) == "081 081 01"
    assert server.lxc("exec", "--user=33", "limited", "--", "sh", "-c", PRIVILEGES).stdout == b"0 081 01\n"
    assert run_in(server, "limited", "unshare -U true || echo refused") == "refused"
    permitted = "awk '/^CapPrm/ {print $2}' /proc/1/status /proc/$(cat /dev/.lxd-node-network/pid.eth1)/status"
    server.lxc("config", "device", "add", "limited", "eth1", "nic", "network=lxdbr0", "name=eth1")
    assert addresses(server, "limited", "eth1")
    init, dhcp_client = (int(mask, 16) for mask in run_in(server, "limited", permitted).split())
    assert (init, dhcp_client) == (0xA1 if has_init == "true" else 0x81, 0x3481)
    change_state(server, "limited", "stop")
    wait_for_exit(server, "limited", 7)


def test_root_cannot_undo_a_read_only_root_or_the_options_of_a_tmpfs(server: Daemon, registry: Registry) -> None:
    keys = script(IDLE) | {"oci.readonly": "true", "oci.cwd": "/new/directory"}
    launch(server, registry, "frozen", config=keys, devices={"new": tmpfs("/new/tmpfs", "noexec,nosuid")})
    attempts = """
        mount -o remount,bind,rw / && echo remounted
        mount -o remount,bind,exec,nosuid,nodev /new/tmpfs && echo remounted
        for path in /file /tmp/file /etc/hosts /dev/shm/file /new/tmpfs/file; do touch $path && echo $path; done
        cp /bin/busybox /new/tmpfs/true
        /new/tmpfs/true || pwd
    """
    assert run_in(server, "frozen", attempts).split() == ["/dev/shm/file", "/new/tmpfs/file", "/new/directory"]
    with pytest.raises(ApiError, match="can only be nodev"):
        server.patch("/1.0/instances/frozen", {"devices": {"other": tmpfs("/other", "size=1t")}})


def test_hardened_compose_file_in_a_restricted_project(server: Daemon, registry: Registry, tmp_path: Path) -> None:
    config = {"restricted": "true", "features.networks": "true"}
    server.post("/1.0/projects", {"name": "strict", "config": config})
    server.put("/1.0/profiles/default?project=strict", {"devices": {"root": PROFILE["devices"]["root"]}})
    registry.login(server, "strict")
    registry.push("hardened:1", shell().with_config(Volumes={"/state": {}}))
    check = f'test "$({PRIVILEGES})" = "0 0 01"'.replace("$", "$$")
    web = {
        "image": f"{registry.address}/hardened:1",
        "hostname": "mx.example.com",
        "extra_hosts": ["far:192.0.2.7"],
        "read_only": True,
        "cap_drop": ["ALL"],
        "security_opt": ["no-new-privileges:true"],
        "stop_signal": "SIGKILL",
        "tmpfs": ["/run:uid=33,gid=999,mode=750"],
        "healthcheck": {"test": check, "interval": "5s"},
    }
    after = {"image": web["image"], "init": True, "depends_on": {"web": {"condition": "service_healthy"}}}
    path = write_stack(tmp_path / "safe", {"services": {"web": web, "after": after}})
    compose(server, path, "up", "--project=strict")
    probe = f"{PRIVILEGES}; hostname -f; stat -c %u:%g:%a /run; touch /file 2>/dev/null || echo read-only"
    expected = "0 0 01\nmx.example.com\n33:999:750\nread-only\n"
    assert compose(server, path, "exec", "--project=strict", "-u", "www-data", "web", "sh", "-c", probe) == expected
    assert compose(server, path, "run", "--project=strict", "web", "sh", "-ec", f"touch /state/a; {probe}") == expected
    compose(server, path, "down", "--project=strict", "--volumes")
