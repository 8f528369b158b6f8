"""AppArmor confinement of containers. Requires a kernel with AppArmor (scripts/lab)."""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import trio

from lxdnode.drivers import sandbox
from lxdnode.drivers.linux import apparmor
from tests.harness.daemons import ApiError, Daemon, within

pytestmark = [pytest.mark.lab, pytest.mark.skipif(apparmor.detect() is None, reason="this kernel has no AppArmor")]
PROFILES = Path("/sys/kernel/security/apparmor/profiles")


class Box:
    """A container and its AppArmor profile."""

    def __init__(self, server: Daemon, name: str) -> None:
        self.api = server
        self.url = f"/1.0/containers/{name}"
        self.names = apparmor.names(name, server.directory)
        self.file = server.directory / "security/apparmor/profiles" / f"lxd-{name}"

    def change(self, action: str, **fields: Any) -> None:
        self.api.put(f"{self.url}/state", {"action": action} | fields)

    def configure(self, **config: str) -> None:
        """Set configuration keys, written with `_` for each dot."""
        self.api.patch(self.url, {"config": {key.replace("_", "."): value for key, value in config.items()}})

    def config(self) -> dict[str, str]:
        result: dict[str, str] = self.api.get(self.url)["config"]
        return result

    @property
    def init(self) -> int:
        pid: int = self.api.get(f"{self.url}/state")["pid"]
        return pid

    def run(self, line: str) -> int:
        """Run a shell command in the container and return its exit status."""
        done = self.api.post(f"{self.url}/exec", {"command": ["sh", "-c", line]})
        status: int = done["metadata"]["return"]
        return status

    def is_loaded(self) -> bool:
        return f"{self.names.profile} (enforce)" in PROFILES.read_text().splitlines()


@pytest.fixture
def box(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Box]:
    """A running container, configured by the test's parameter."""
    name = request.node.name.removeprefix("test_").partition("[")[0].replace("_", "-")[:50].rstrip("-")
    source = {"type": "image", "fingerprint": fingerprint}
    server.post("/1.0/containers", {"name": name, "source": source, "config": getattr(request, "param", {})})
    created = Box(server, name)
    created.change("start")
    yield created
    if server.get(f"{created.url}")["status"] != "Stopped":
        created.change("stop", force=True)
    server.delete(created.url)
    assert not created.file.exists() and not list(created.file.parents[1].glob(f"cache/*/lxd-{name}"))


def test_profile_is_loaded_only_while_container_runs(box: Box) -> None:
    label = Path(f"/proc/{box.init}/attr/current").read_text()
    assert label.startswith(f"{box.names.profile}//&:{box.names.namespace}:unconfined")
    assert box.is_loaded()
    box.change("stop", force=True)
    assert not box.is_loaded()
    assert not (PROFILES.parent / "policy/namespaces" / box.names.namespace).exists()


CONFIGURATIONS = [{}, {"security.privileged": "true"}, {"security.privileged": "true", "security.nesting": "true"}]


@pytest.mark.parametrize("box", CONFIGURATIONS, indirect=True)
def test_profile_allows_container_local_operations(box: Box) -> None:
    assert box.run("sleep 60 & cat /proc/$!/environ >/dev/null && kill $!") == 0
    assert box.run("hostname other") == 0
    assert (
        box.run("mkdir -p /tmp/a /tmp/b && mount -t tmpfs x /tmp/a && mount -o bind /tmp/a /tmp/b && umount /tmp/b")
        == 0
    )
    assert box.run("echo 1 > /proc/sys/net/ipv4/ip_forward && ip link set lo down && ip link set lo up") == 0


@pytest.mark.parametrize("box", CONFIGURATIONS[1:], indirect=True)
def test_profile_denies_writes_to_host_kernel_files(box: Box) -> None:
    mounts = "mkdir -p /tmp/proc /tmp/sys && mount -t proc proc /tmp/proc && mount -t sysfs sysfs /tmp/sys"
    # Use fresh mounts: the default ones are read-only.
    assert box.run(f"{mounts} && exec 3>>/tmp/proc/sys/net/ipv4/ip_forward") == 0
    for file in ("proc/sys/vm/swappiness", "proc/sys/kernel/printk", "sys/kernel/mm/ksm/run", "proc/sysrq-trigger"):
        assert box.run(f"test -e /tmp/{file}") == 0
        assert box.run(f"exec 3>>/tmp/{file}") != 0, file


@pytest.mark.parametrize("box", CONFIGURATIONS[1:], indirect=True)
def test_nesting_controls_proc_and_sysfs_mounts(box: Box) -> None:
    nested = box.config().get("security.nesting") == "true"
    for line in ("mount -t proc proc /tmp/m", "mount -o bind /proc /tmp/m", "mount -t sysfs sysfs /tmp/m"):
        assert (box.run(f"mkdir -p /tmp/m && {line} && umount /tmp/m") == 0) == nested, line
    box.configure(security_nesting="false" if nested else "true")
    assert (box.run("mount -t proc proc /tmp/m && umount /tmp/m") == 0) != nested


def test_raw_apparmor_applies_live_and_is_validated_atomically(box: Box) -> None:
    assert box.run("cat /etc/passwd") == 0
    box.configure(raw_apparmor="deny /etc/passwd r,")
    assert box.run("cat /etc/passwd") != 0
    for state in ("running", "stopped"):
        with pytest.raises(ApiError, match="(?s)Invalid AppArmor profile: .*syntax error"):
            box.configure(raw_apparmor="no rule at all", user_a=state)
        assert box.config()["raw.apparmor"] == "deny /etc/passwd r,"
        assert "user.a" not in box.config()
        if state == "running":
            assert box.run("cat /etc/passwd") != 0
            box.change("stop", force=True)
    box.change("start")
    assert box.run("cat /etc/passwd") != 0
    box.configure(raw_apparmor="")
    assert box.run("cat /etc/passwd") == 0


def test_invalid_raw_apparmor_in_profile_is_reported(box: Box) -> None:
    before = box.api.get("/1.0/profiles/default")
    name = box.url.rpartition("/")[2]
    message = f"(?s)profile change still saved.:\n - {name}: Invalid AppArmor profile: .*syntax error"
    try:
        for _ in ("running", "stopped"):
            with pytest.raises(ApiError, match=message):
                box.api.patch("/1.0/profiles/default", {"config": {"raw.apparmor": "no rule at all"}})
            if box.api.get(box.url)["status"] == "Running":
                box.change("stop", force=True)
    finally:
        box.api.put("/1.0/profiles/default", before)


def test_container_can_load_its_own_policy(box: Box) -> None:
    policy = subprocess.run(
        ["apparmor_parser", "--stdout", "--skip-kernel-load", "--skip-cache"],
        input=b"profile inner { file, }",
        capture_output=True,
        check=True,
    ).stdout
    box.api.call("POST", f"{box.url}/files?path=/root/policy", policy, {"X-LXD-mode": "0600"})
    kernel = "/sys/kernel/security/apparmor"
    assert box.run(f"cat /root/policy > {kernel}/.replace && grep -q '^inner ' {kernel}/profiles") == 0
    assert "inner (enforce)" not in PROFILES.read_text().splitlines()


@pytest.mark.parametrize("box", [{"boot.autostart": "false"}], indirect=True)
def test_profile_of_exited_container_is_unloaded_at_restart(box: Box, server: Daemon) -> None:
    init = box.init
    server.kill()
    subprocess.run(["kill", "-9", str(init)], check=True)
    within(30, "init has exited", lambda: not Path(f"/proc/{init}").exists())
    assert box.is_loaded()
    server.start().wait_ready(120)
    within(60, "the exit is detected", lambda: server.get(box.url)["status"] == "Stopped" and not box.is_loaded())


@pytest.mark.parametrize("box", [{"security.nesting": "true"}], indirect=True)
def test_nesting_allows_user_namespaces(box: Box) -> None:
    """AppArmor 4 denies them unless the profile names an older ABI."""
    assert box.run("unshare -U true") == 0


_BWRAP_PROFILE = Path("/usr/share/apparmor/extra-profiles/bwrap-userns-restrict")
_LIKE_BWRAP_PROFILE = b"""
profile bwrap /usr/bin/bwrap flags=(attach_disconnected) {
  capability, mount, umount, pivot_root, network, signal, unix, ptrace,
  /{,**} rwlkm,
  /** px -> bwrap//&unpriv_bwrap,
}
profile unpriv_bwrap flags=(attach_disconnected) { file, signal, unix, deny capability, }
"""


def test_sandbox_keeps_capabilities_under_ubuntu_bwrap_profile(tmp_path: Path) -> None:
    """That profile denies all capabilities to the children of bwrap, so tar could not unpack an image."""
    was_loaded = "bwrap (enforce)" in PROFILES.read_text().splitlines()
    profile = _BWRAP_PROFILE.read_bytes() if _BWRAP_PROFILE.exists() else b"abi <abi/3.0>," + _LIKE_BWRAP_PROFILE
    if not was_loaded:
        subprocess.run(["apparmor_parser", "--add", "--skip-cache"], input=profile, check=True)
    try:
        mounts = [word for path in ("/usr", "/lib", "/lib64", str(tmp_path)) for word in ("--bind-try", path, path)]
        plain = ["bwrap", *mounts, "--cap-add", "CAP_CHOWN", "chown", "1000", str(tmp_path)]
        assert b"not permitted" in subprocess.run(plain, capture_output=True).stderr
        trio.run(lambda: sandbox.run("chown", "1000", "/target", writes={"/target": tmp_path}))
        assert tmp_path.stat().st_uid == 1000
    finally:
        if not was_loaded:
            subprocess.run(["apparmor_parser", "--remove", "--skip-cache"], input=profile, check=True)
