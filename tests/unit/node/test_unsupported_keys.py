"""Unsupported configuration keys: which are rejected, which may be kept, and which prevent a start."""

import pytest

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.devices.registry import validate_devices
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.lxc import seccomp
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances.config import unsupported_keys
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instance_keys import validate_config
from lxdnode.node.records.instances import expand
from lxdnode.node.records.profiles import PROFILES, Profile
from tests.harness.fakes.container_db import ContainerDatabase

MACVLAN = {"type": "nic", "nictype": "macvlan", "parent": "eth0"}
FILTER = {"security.mac_filtering": "true"}


@pytest.mark.parametrize(
    ("key", "value", "is_restriction"),
    [
        ("limits.hugepages.16GB", "1GB", True),
        ("limits.cpu.nodes", "0", True),
        ("security.of.a.future.release", "false", False),
        ("security.of.a.future.release", "1", True),
        ("security.syscalls.deny_compat", "maybe", True),
        ("security.guestapi", "maybe", True),
        ("security.syscalls.intercept.mount", "true", False),
        ("linux.sysctl.vm.swappiness", "1", False),
        ("cluster.future", "stop", False),
    ],
)
def test_unsupported_key_is_rejected_and_classified(key: str, value: str, is_restriction: bool) -> None:
    with pytest.raises(Invalid, match=f"{key}|{value}"):
        ContainerDatabase().transact(lambda draft: profile_db.create(draft, Profile(name="p", config={key: value})))
    assert [one.is_restriction for one in unsupported_keys.find({key: value}, {})] == [is_restriction]


@pytest.mark.parametrize("name", ["mount", "bpf"])
def test_unsupported_interception_is_named(name: str) -> None:
    with pytest.raises(InvalidKey, match=r"Interception of \w+ is not supported"):
        validate_config({f"security.syscalls.intercept.{name}": "true"})


@pytest.mark.parametrize(
    "device",
    [
        {"type": "pci"},
        {"type": "pci", "address": "00:01.0"},
        {"type": "gpu", "gputype": "sriov"},
        {"type": "gpu", "mig.uuid": "1"},
        {"type": "disk", "path": "/mnt", "source": "cephfs:fs/"},
        {"type": "disk", "path": "/mnt", "source": "ceph:pool/image", "ceph.user_name": "admin"},
    ],
)
def test_unsupported_device_feature_is_named(device: dict[str, str]) -> None:
    with pytest.raises(ValueError, match="not supported"):
        validate_devices({"d": device})


def test_keys_that_lxd_ignores_for_containers_are_accepted() -> None:
    config = {"security.secureboot": "false", "migration.stateful": "true", "limits.memory.hugepages": "true"}
    validate_config(config, profile=True)
    assert not unsupported_keys.find(config | {"volatile.uuid": "x"}, {"eth0": MACVLAN | {"boot.priority": "1"}})


@pytest.mark.parametrize(
    ("key", "value"), [("security.mac_filtering", "true"), ("ipv4.address", "10.0.0.2"), ("host_name", "veth0")]
)
def test_key_ignored_by_nic_type_is_rejected(key: str, value: str) -> None:
    with pytest.raises(ValueError, match=f'"{key}" has no effect on this type of nic'):
        validate_devices({"eth0": MACVLAN | {key: value}})


def test_disabled_filter_and_maas_address_are_accepted_on_any_nic() -> None:
    keys = {"security.mac_filtering": "false", "ipv4.address": "10.0.0.2", "maas.subnet.ipv4": "lan"}
    validate_devices({"eth0": MACVLAN | keys})


def test_nic_type_change_cannot_disable_filter() -> None:
    world = ContainerDatabase()
    world.create("c1", devices={"eth0": MACVLAN | FILTER | {"nictype": "bridged"}})
    with pytest.raises(NodeError, match='"security.mac_filtering" has no effect'):
        world.update("c1", devices={"eth0": MACVLAN | FILTER})


def test_old_profile_with_unenforceable_key_is_editable_but_blocks_start() -> None:
    world, devices = ContainerDatabase(), {"eth1": MACVLAN | FILTER}
    id = world.transact(lambda draft: profile_db.create(draft, Profile(name="old")))
    world.create("user", profiles=["default", "old"])
    world.create("other")
    world.transact(lambda draft: draft.put(PROFILES, id, Profile(name="old", devices=devices)))
    world.transact(lambda draft: profile_db.replace(draft, "default", "old", "", {"user.note": "x"}, devices))
    world.update("user", config={"user.note": "y"})
    with pytest.raises(NodeError, match='cannot enforce "security.mac_filtering" of device "eth1"'):
        unsupported_keys.check_start(expand(world.view, "user"))
    with pytest.raises(NodeError, match='a profile sets "security.mac_filtering" of device "eth1"'):
        world.update("other", profiles=["default", "old"])


@pytest.mark.parametrize("name", ["kernel.core_pattern", "vm.swappiness", "net./../vm/swappiness", "net.a = b", "net"])
def test_only_namespaced_sysctls_are_accepted(name: str) -> None:
    with pytest.raises(InvalidKey, match="linux.sysctl"):
        validate_config({f"linux.sysctl.{name}": "1"})


def test_conflicting_seccomp_keys_are_rejected_in_config_and_at_start() -> None:
    config = {"security.syscalls.deny": "mkdir", "security.syscalls.blacklist": "rmdir"}
    with pytest.raises(InvalidKey, match="Mutually exclusive keys security.syscalls.deny and"):
        validate_config(config)
    with pytest.raises(DriverError, match="Mutually exclusive"):
        seccomp.policy(config, "x86_64")
    with pytest.raises(InvalidKey, match=r"allow is mutually exclusive with security.syscalls.deny\*"):
        validate_config({"security.syscalls.allow": "read", "security.syscalls.blacklist": "rmdir"})


def test_deny_compat_follows_the_architecture() -> None:
    config = {"security.syscalls.deny_compat": "true", "security.syscalls.deny": "mkdir"}
    assert "mmap2 errno 38" in seccomp.policy(config, "aarch64")
    assert "x86_64" not in seccomp.policy(config, "aarch64")
    with pytest.raises(DriverError, match="architecture s390x"):
        seccomp.policy(config, "s390x")
