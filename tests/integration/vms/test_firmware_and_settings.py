"""Firmware, boot order, refused settings and failed starts. Most guests here are a single boot sector."""

import json
import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lxdnode.drivers.qemu import firmware, host
from tests.harness import vms
from tests.harness.daemons import LXD_NODE, ApiError, Daemon, scaled_timeout, within
from tests.harness.projects import delete_containers, temporary_project
from tests.harness.restricted import Client

pytestmark = pytest.mark.slow
URL = "/1.0/instances/v1"
BIOS = vms.UEFI_CONFIG | {"security.csm": "true"}
EMPTY = {"name": "v1", "type": "virtual-machine", "source": {"type": "none"}, "config": BIOS}


@pytest.fixture
def api(vm_server: Daemon) -> Iterator[Daemon]:
    yield vm_server
    delete_containers(vm_server, "default")


def create(api: Daemon, **fields: Any) -> None:
    api.post("/1.0/instances", EMPTY | fields)


def boot_disk(directory: Path, text: str) -> dict[str, str]:
    """Return a disk device whose boot sector writes `text` to the serial port and halts."""
    output = b"".join(b"\xb0%c\xee" % byte for byte in text.encode())  # mov al, BYTE; out dx, al
    code = b"\xba\xf8\x03" + output + b"\xfa\xf4"  # mov dx, 0x3f8; ...; cli; hlt
    (directory / text).write_bytes((code.ljust(510, b"\0") + b"\x55\xaa").ljust(1 << 20, b"\0"))
    return {"type": "disk", "source": str(directory / text)}


def wait_for_console(api: Daemon, text: str) -> None:
    within(120, f"the console shows {text}", lambda: text.encode() in api.request("GET", f"{URL}/console")[2])


@pytest.mark.extension("security_csm")
@pytest.mark.extension("vm_boot_priority")
def test_bios_boots_the_disk_with_the_highest_priority(api: Daemon, tmp_path: Path) -> None:
    create(api, devices={name: boot_disk(tmp_path, name) for name in ("first", "second")})
    for priority, name in enumerate(("second", "first"), 5):
        api.lxc("config", "device", "set", "v1", name, f"boot.priority={priority}")
        api.lxc("start", "v1")
        wait_for_console(api, name)
        api.lxc("stop", "--force", "v1")


def test_installer_is_also_on_usb_and_can_be_exchanged(api: Daemon, tmp_path: Path) -> None:
    (tmp_path / "setup.iso").write_bytes(bytes(1 << 20))
    create(api, devices={"setup": {"type": "disk", "source": str(tmp_path / "setup.iso")}}, start=True)
    api.lxc("config", "device", "remove", "v1", "setup")
    api.lxc("config", "device", "add", "v1", "other", "disk", f"source={tmp_path}/setup.iso")
    assert json.loads((api.directory / "devices/v1/qemu/machine.json").read_text())["layout"]["usb"] == {"other": 1}


@pytest.mark.release
def test_guest_fills_a_shared_tmpfs_beyond_its_own_memory(api: Daemon) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as shared:
        vms.launch(api, "v1", devices={"tmpfs": {"type": "disk", "source": shared, "path": "/shared"}})
        vms.run(api, "v1", "fallocate -l 900M /shared/large")
        assert Path(shared, "large").stat().st_blocks * 512 == 900 << 20
        api.lxc("stop", "--force", "v1")


@pytest.mark.extension("instance_generation_id")
def test_generation_id_changes_with_a_restore_or_copy_only(api: Daemon) -> None:
    def generation(name: str = "v1") -> str:
        arguments = Path(f"/proc/{api.get(f'/1.0/instances/{name}/state')['pid']}/cmdline").read_text()
        return arguments.split("vmgenid,guid=")[1][:36]

    create(api)
    api.lxc("snapshot", "v1")
    api.lxc("copy", "v1", "v2")
    api.lxc("start", "v1", "v2")
    first = generation()
    api.lxc("restart", "--force", "v1")
    assert generation() == first == api.get(URL)["config"]["volatile.uuid.generation"]
    api.lxc("restore", "v1", "snap0")
    assert len({first, generation(), generation("v2")}) == 3


@pytest.mark.release
def test_secure_boot_refuses_an_unsigned_loader_until_it_is_turned_off(api: Daemon) -> None:
    api.lxc("launch", vms.IMAGE, "v1", "--vm")
    wait_for_console(api, "Access Denied")
    api.lxc("config", "set", "v1", "security.secureboot=false")
    api.lxc("restart", "--force", "v1")
    vms.wait_for_agent(api, "v1")
    vms.run(api, "v1", "test -d /sys/firmware/efi")
    assert vms.run(api, "v1", "cat /etc/hostname") == "v1"  # The failed boot has not used up the templates.


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"config": {"security.privileged": "true"}}, "isn't supported for"),
        ({"config": {"security.sev": "true"}}, "does not support"),
        ({"config": {"security.secureboot": "maybe"}}, "Invalid value"),
        ({"devices": {"d": {"type": "nic", "nictype": "p2p", "boot.priority": "2"}}}, "needs UEFI"),
        ({"devices": {"d": {"type": "gpu"}}}, "cannot have a gpu device"),
        ({"devices": {"d": {"type": "proxy", "listen": "tcp:[::]:1", "connect": "tcp:[::1]:1"}}}, "Only NAT mode"),
        ({"devices": {"d": {"type": "nic", "nictype": "physical", "parent": "eth0"}}}, "Use bridged or macvlan"),
        ({"devices": {"d": {"type": "disk", "source": "/disk", "io.bus": "ide"}}}, "io.bus"),
        ({"devices": {"d": {"type": "disk", "source": "/srv", "path": "/srv", "limits.max": "1MB"}}}, "no effect"),
        ({"type": "container", "devices": {"d": {"type": "tpm"}}}, "cannot have a tpm device"),
        ({"type": "container", "devices": {"d": {"type": "disk", "source": "cloud-init:config"}}}, "only supported"),
    ],
)
def test_setting_without_effect_is_refused(api: Daemon, fields: dict[str, Any], error: str) -> None:
    with pytest.raises(ApiError, match=error):
        create(api, **fields)
    assert api.get("/1.0/instances") == []


@pytest.mark.release
def test_server_key_makes_new_machines_stateful(api: Daemon) -> None:
    api.patch("/1.0", {"config": {"instances.migration.stateful": "true"}})
    create(api)
    create(api, name="v2", config={"migration.stateful": "false"})
    api.patch("/1.0", {"config": {"instances.migration.stateful": ""}})
    assert [one["config"]["migration.stateful"] for one in api.get("/1.0/instances?recursion=1")] == ["true", "false"]


@pytest.mark.release
def test_refused_edit_of_a_running_machine_grows_no_disk(api: Daemon) -> None:
    root = {"type": "disk", "path": "/", "pool": "default", "size": "8MiB"}
    api.lxc("storage", "volume", "create", "default", "data", "--type=block", "size=8MiB")
    create(api, devices={"root": root, "data": {"type": "disk", "pool": "default", "source": "data"}}, start=True)
    with pytest.raises(ApiError, match="while the VM runs"):
        api.patch(URL, {"devices": {"root": root | {"size": "16MiB", "io.cache": "unsafe"}}})
    with pytest.raises(ApiError, match="while it is in use"):
        api.patch("/1.0/storage-pools/default/volumes/custom/data", {"config": {"size": "16MiB"}})
    assert [disk.stat().st_size for disk in api.mounted.glob("storage-pools/default/c*/*/root.img")] == [8 << 20] * 2
    with pytest.raises(ApiError, match="in use by another virtual machine"):
        create(api, name="v2", devices=api.get(URL)["devices"], start=True)


@pytest.mark.release
def test_profile_change_that_needs_a_restart_blocks_no_other_edit(api: Daemon) -> None:
    api.post("/1.0/profiles", {"name": "later", "config": BIOS})
    create(api, config={}, profiles=["default", "later"], start=True)
    api.patch("/1.0/profiles/later", {"config": {"limits.memory": "512MiB"}, "devices": {"tpm": {"type": "tpm"}}})
    api.lxc("config", "set", "v1", "user.note=edited")
    api.lxc("restart", "--force", "v1")
    arguments = Path(f"/proc/{api.get(f'{URL}/state')['pid']}/cmdline").read_text()
    assert f"{512 << 20}B" in arguments and "tpm-crb" in arguments
    api.lxc("profile", "device", "remove", "later", "tpm")
    api.lxc("config", "set", "v1", "user.note=edited again")


@pytest.mark.release
@pytest.mark.parametrize(("key", "lower"), [("limits.cpu", "1"), ("limits.memory", "128MiB")])
def test_profile_limit_that_the_guest_refuses_blocks_no_other_edit(api: Daemon, key: str, lower: str) -> None:
    """Without an operating system, the guest gives up neither CPUs nor memory."""
    profile = key.replace(".", "-")
    api.post("/1.0/profiles", {"name": profile, "config": BIOS | {"limits.cpu": "2", "migration.stateful": "true"}})
    create(api, config={}, profiles=["default", profile], start=True)
    api.lxc("profile", "set", profile, f"{key}={lower}", check=False)
    api.call("PATCH", URL, {"config": {"limits.cpu.priority": "5"}}, timeout=120)
    assert f"{key} has changed".encode() in api.lxc("stop", "--stateful", "v1", check=False).stderr
    if key == "limits.cpu":  # An edit of the VM's own limit is still refused.
        api.patch(URL, {"config": {key: "2"}})
        assert api.lxc("config", "unset", "v1", key, check=False).returncode


@pytest.mark.release
def test_saved_state_names_its_removed_device(api: Daemon) -> None:
    root = {"type": "disk", "path": "/", "pool": "default", "size.state": "1GiB"}
    devices = {"root": root, "seed": {"type": "disk", "source": "cloud-init:config"}}
    vms.launch(api, "v1", {"migration.stateful": "true"}, devices)
    api.lxc("stop", "--stateful", "v1")
    api.lxc("config", "device", "remove", "v1", "seed")
    assert b'"seed" has been removed' in api.lxc("start", "v1", check=False).stderr


@pytest.mark.release
def test_state_is_not_saved_while_a_change_waits_for_a_restart(api: Daemon) -> None:
    create(api, config=BIOS | {"migration.stateful": "true"}, devices={"tpm": {"type": "tpm"}}, start=True)
    assert b"size.state" in api.lxc("stop", "--stateful", "v1", check=False).stderr  # The last of the checks.
    api.lxc("config", "unset", "v1", "security.csm")
    assert b"security.csm has changed" in api.lxc("stop", "--stateful", "v1", check=False).stderr
    api.lxc("config", "device", "remove", "v1", "tpm")
    assert b'"tpm" has changed' in api.lxc("stop", "--stateful", "v1", check=False).stderr


@pytest.mark.release
def test_uefi_variables_from_lxd_are_kept_until_secure_boot_is_switched(tmp_path: Path) -> None:
    imported = Path("/usr/share/OVMF/OVMF_VARS_4M.fd").read_bytes()[:-4] + b"kept"
    (tmp_path / firmware.NVRAM).write_bytes(imported)
    with open(firmware.open_variables(tmp_path, "uefi"), "rb") as variables:
        assert variables.read() == imported
    with open(firmware.open_variables(tmp_path, "secureboot"), "rb") as variables:
        assert b"Microsoft" in variables.read()


@pytest.mark.release
def test_export_is_imported_after_its_profile_got_a_smaller_size(api: Daemon, tmp_path: Path) -> None:
    root = {"type": "disk", "path": "/", "pool": "default", "size": "16MiB"}
    api.post("/1.0/profiles", {"name": "sized", "devices": {"root": root}})
    create(api, profiles=["sized"])
    api.lxc("export", "v1", str(tmp_path / "export.tar.gz"))
    api.lxc("delete", "v1")
    api.lxc("profile", "device", "set", "sized", "root", "size=8MiB")
    api.lxc("import", str(tmp_path / "export.tar.gz"))
    api.lxc("start", "v1")
    assert (api.mounted / "storage-pools/default/containers/v1/root.img").stat().st_size == 16 << 20


@pytest.mark.release
def test_both_types_share_a_profile(api: Daemon, fingerprint: str) -> None:
    devices = {
        "seed": {"type": "disk", "source": "cloud-init:config"},
        "tpm": {"type": "tpm"},
        "zero": {"type": "unix-char", "source": "/dev/zero", "path": "/dev/other"},
    }
    api.post("/1.0/profiles", {"name": "both", "config": BIOS | {"security.nesting": "true"}, "devices": devices})
    create(api, profiles=["default", "both"], start=True)
    api.lxc("launch", fingerprint, "c1", "-p", "default", "-p", "both")
    assert [one["status"] for one in api.get("/1.0/instances?recursion=1")] == ["Running", "Running"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"config": {"image.requirements.secureboot": "false", "security.secureboot": "true"}}, "incompatible"),
        ({"config": BIOS | {"raw.qemu": "-nonsense"}}, "-nonsense: invalid option"),
        ({"devices": {"d": {"type": "disk", "source": "/missing"}}}, "Missing source path"),
        ({"devices": {"d": {"type": "disk", "source": "/dev/zero"}}}, "not a disk image"),
    ],
)
def test_failed_start_is_explained_and_leaves_nothing(api: Daemon, fields: dict[str, Any], error: str) -> None:
    create(api, **fields | {"name": f"failing{os.getpid()}"})
    with pytest.raises(ApiError, match=error):
        api.put(f"/1.0/instances/failing{os.getpid()}/state", {"action": "start"})
    assert not list(api.directory.glob("devices/failing*/*"))
    assert not [one for top in ("", "*/") for one in Path("/sys/fs/cgroup").glob(f"{top}qemu.failing{os.getpid()}.*")]


def test_symlinks_in_the_volume_do_not_lead_to_the_host(api: Daemon, tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_bytes(Path("/usr/share/OVMF/OVMF_VARS_4M.ms.fd").read_bytes())
    create(api, config={})
    volume = api.mounted / "storage-pools/default/containers/v1"
    (volume / "root.img").unlink()
    for name in ("root.img", "qemu.nvram"):
        (volume / name).symlink_to(secret)
    with pytest.raises(ApiError, match="symlink|not a regular file"):
        api.put(f"{URL}/state", {"action": "start"})


@pytest.mark.release
def test_machine_that_died_with_the_daemon_is_cleaned_up_and_started(api: Daemon) -> None:
    create(api, devices={"tpm": {"type": "tpm"}}, start=True)
    pid = api.get(f"{URL}/state")["pid"]
    api.kill()
    os.kill(pid, 9)
    within(30, "QEMU has exited", lambda: not Path(f"/proc/{pid}").exists())
    api.start().wait_ready()
    within(60, "it runs again", lambda: api.get(f"{URL}/state")["pid"] > 0)


def test_restricted_client_runs_a_machine_but_gets_no_host_disk(api: Daemon, tmp_path: Path) -> None:
    api.patch("/1.0", {"config": {"core.https_address": api.address}})
    with temporary_project(api, "tenant", {"restricted": "true", "restricted.containers.privilege": "isolated"}):
        client = Client.generate(tmp_path / "client").trust([api], ["tenant"])
        devices = {"root": {"type": "disk", "path": "/", "pool": "default"}, "tpm": {"type": "tpm"}}
        client.call(api, "POST", "/1.0/instances?project=tenant", EMPTY | {"devices": devices, "start": True})
        assert client.call(api, "GET", f"{URL}?project=tenant")["status"] == "Running"
        for change in ({"config": {"raw.qemu": "-s"}}, {"devices": {"d": {"type": "disk", "source": "/etc/shadow"}}}):
            with pytest.raises(ApiError, match="forbidden"):
                client.call(api, "PATCH", f"{URL}?project=tenant", change)
        paths = {"restricted.devices.disk": "allow", "restricted.devices.disk.paths": str(tmp_path)}
        api.patch("/1.0/projects/tenant", {"config": paths})
        with pytest.raises(ApiError, match="host paths only for containers"):
            client.call(api, "PATCH", f"{URL}?project=tenant", {"devices": {"d": boot_disk(tmp_path, "secret")}})
        client.close()


def doctor(api: Daemon, *options: str) -> subprocess.Popen[str]:
    argv = [str(LXD_NODE), "doctor", *options]
    return subprocess.Popen(argv, env=api.environment, stdout=subprocess.PIPE, text=True)


def test_doctor_deletes_its_machine_when_it_is_interrupted(api: Daemon) -> None:
    with doctor(api, "--vm-image", vms.IMAGE) as process:
        assert process.stdout is not None
        assert any(line.startswith("OK start") for line in process.stdout)
        process.send_signal(signal.SIGINT)
        assert process.wait(scaled_timeout(60)) == 130
    assert not api.get("/1.0/instances")


@pytest.mark.release
@pytest.mark.parametrize("failed", ["", "image", "boot"])
def test_doctor_reports_each_step_of_a_boot(api: Daemon, failed: str) -> None:
    """The host cannot reach the default image server, and Secure Boot rejects the image's boot loader."""
    images = api.get("/1.0/images")
    api.lxc("image", "set-property", vms.IMAGE, "requirements.secureboot", str(failed == "boot").lower())
    try:
        with doctor(api, "--format=json", "--vm" if failed == "image" else f"--vm-image={vms.IMAGE}") as process:
            report = json.loads(process.communicate()[0])
    finally:
        api.lxc("image", "unset-property", vms.IMAGE, "requirements.secureboot")
    steps = "create host image start firmware boot agent disk network shutdown".split()
    kvm = [one for one in report["findings"] if one["check"] == "kvm"]
    assert bool(kvm) == (host.hypervisor() != "kvm")
    steps[1:1] = [] if kvm else ["kvm"]
    assert report["passed"] == steps[: steps.index(failed) if failed else None], report
    assert [one["check"] for one in report["findings"] if one["severity"] == "high"] == [failed] * bool(failed)
    assert (process.returncode == 4) == bool(failed)
    assert not api.get("/1.0/instances") and sorted(api.get("/1.0/images")) == sorted(images)


def test_emulation_is_never_a_silent_fallback(api: Daemon) -> None:
    create(api)
    api.patch("/1.0", {"config": {"instances.vm.emulation": ""}})
    try:
        has_kvm = host.hypervisor() == "kvm"
        assert (b"instances.vm.emulation=true" in api.lxc("start", "v1", check=False).stderr) != has_kvm
        assert (b"Virtual machines cannot start" in api.command("doctor", check=False).stdout) != has_kvm
        assert ("virtual-machine" in api.get("/1.0")["environment"]["instance_types"]) == has_kvm
    finally:
        vms.configure_host(api)
