"""Stateful stops and snapshots of a virtual machine."""

import json

import pytest

from tests.harness import vms
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.programs import patched_daemon
from tests.harness.programs.vm_phases import held_at, hold_phases
from tests.harness.vm_writer import ROOT_DISK, STATEFUL, Writer, volume_of

NAME = "saved"
URL = f"/1.0/instances/{NAME}"
pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def writer(vm_server: Daemon) -> Writer:
    vm_server.terminate()
    vm_server.program = patched_daemon(hold_phases)
    vm_server.start().wait_ready()
    vms.launch(vm_server, NAME, STATEFUL, ROOT_DISK)
    started = Writer(vm_server, NAME)
    started.start()
    return started


def test_stateful_snapshot_restores_memory_and_disk(vm_server: Daemon, writer: Writer) -> None:
    vms.run(vm_server, NAME, "echo before | tee /run/note /root/note")
    vm_server.lxc("snapshot", NAME, "running", "--stateful")
    assert not (volume_of(vm_server, NAME) / "state").exists()
    writer.check()
    vms.run(vm_server, NAME, "echo after | tee /run/note /root/note; sync")
    vm_server.lxc("restore", NAME, "running", "--stateful")
    writer.check()
    assert vms.run(vm_server, NAME, "cat /run/note /root/note").split() == ["before", "before"]


@pytest.mark.parametrize("phase", ["migrate", "save", "kill", "report", "load", "discard", "cont"])
def test_state_survives_a_killed_daemon(vm_server: Daemon, writer: Writer, phase: str) -> None:
    command = ["stop", NAME, "--stateful"]
    if phase in ("load", "discard", "cont"):
        vm_server.lxc(*command)
        command = ["start", NAME]
    with held_at(vm_server, phase, vm_server, *command):
        vm_server.kill()
    vm_server.start().wait_ready()
    if phase in ("report", "load"):
        within(30, "the saved state is recorded", lambda: vm_server.get(URL)["stateful"])
        vm_server.lxc("start", NAME)
    writer.check()
    assert not (volume_of(vm_server, NAME) / "state").exists()


def test_forged_state_is_refused(vm_server: Daemon, writer: Writer) -> None:
    def expect_refusal(message: str) -> None:
        with pytest.raises(ApiError, match=f"(?s){message}.*--stateless"):
            vm_server.put(f"{URL}/state", {"action": "start", "stateful": True})

    vm_server.lxc("stop", NAME, "--stateful")
    state = volume_of(vm_server, NAME) / "state"
    layout = json.loads((state / "layout.json").read_text())
    for key, value in {"machine": "q35,kernel=/etc/shadow", "memory": 1 << 40, "cpus": 200, "firmware": "uefi"}.items():
        (state / "layout.json").write_text(json.dumps(layout | {key: value}))
        expect_refusal(key)
    (state / "layout.json").write_text(json.dumps(layout))
    original = (state / "memory").rename(state / "original")
    (state / "memory").symlink_to("/dev/zero")
    expect_refusal("memory")
    (state / "memory").unlink()
    (state / "memory").write_bytes(b"damaged")
    expect_refusal("QEMU")
    original.rename(state / "memory")
    vm_server.lxc("start", NAME)
    writer.check()
