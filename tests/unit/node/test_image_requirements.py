"""What an instance gets, or is refused, because of its image's `requirements.*`."""

from contextlib import nullcontext
from pathlib import Path

import pytest

from lxdnode.drivers.linux.cgroup import Layout
from lxdnode.node.errors import Invalid, NodeError
from lxdnode.node.instances import db
from lxdnode.node.instances.config.image_requirements import PREFIX, check_container, check_drives, missing_settings
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import Config, Devices, expand
from tests.harness.fakes.container_db import ROOT, ContainerDatabase

VM = "virtual-machine"
AGENT = {"type": "disk", "source": "agent:config"}
SEED = {"type": "disk", "source": "cloud-init:config"}
UNSIGNED = {f"{PREFIX}secureboot": "false"}
NEEDS_AGENT = {f"{PREFIX}cdrom_agent": "true"}
NEEDS_SEED = {f"{PREFIX}cdrom_cloud_init": "true"}
V1 = Layout({"cpu": Path()}, None, frozenset())
HYBRID = Layout({"cpu": Path()}, Path(), frozenset())
V2 = Layout({}, Path(), frozenset())


@pytest.mark.parametrize(
    ("config", "devices", "keys", "drives"),
    [
        ({"image.os": "Debian"}, {}, {}, {}),
        (UNSIGNED, {}, {"security.secureboot": "false"}, {}),
        (UNSIGNED | {"security.secureboot": "true"}, {}, {}, {}),
        (NEEDS_AGENT | NEEDS_SEED, {}, {}, {"agent": AGENT, "cloud-init": SEED}),
        (NEEDS_AGENT, {"mine": AGENT}, {}, {}),
        (NEEDS_AGENT, {"agent": SEED}, {}, {"agent1": AGENT}),
        ({"image.os": "Rocky Linux"}, {}, {}, {"agent": AGENT}),
        ({"image.os": "Rocky Linux", f"{PREFIX}cdrom_agent": "false"}, {}, {}, {}),
    ],
)
def test_only_a_vm_gets_what_is_missing(config: Config, devices: Devices, keys: Config, drives: Devices) -> None:
    assert missing_settings(VM, config, devices) == (keys, drives)
    assert missing_settings("container", config, devices) == ({}, {})


@pytest.mark.parametrize(
    ("config", "cgroups", "error"),
    [
        ({f"{PREFIX}nesting": "true"}, V2, "security.nesting=true"),
        ({f"{PREFIX}privileged": "false"}, V2, ""),
        ({f"{PREFIX}privileged": "false", "security.privileged": "true"}, V2, "security.privileged=false"),
        ({f"{PREFIX}cgroup": "v1"}, V2, "CGroupV1 .*hierarchy=0"),
        ({f"{PREFIX}cgroup": "v1"}, HYBRID, ""),
        ({f"{PREFIX}cgroup": "v2"}, V1, "CGroupV2 .*hierarchy=1"),
        ({f"{PREFIX}cgroup": "v2"}, HYBRID, ""),
        ({f"{PREFIX}cgroup": "v2"} | UNSIGNED | NEEDS_AGENT, V2, ""),
    ],
)
def test_container_is_refused_with_a_remedy(config: Config, cgroups: Layout, error: str) -> None:
    with pytest.raises(NodeError, match=error) if error else nullcontext():
        check_container(config, cgroups)


@pytest.mark.parametrize(
    ("config", "devices", "error"),
    [
        (NEEDS_AGENT, {"seed": SEED}, "add v1 agent disk source=agent:config"),
        (NEEDS_AGENT | NEEDS_SEED, {"mine": AGENT}, ""),
        (NEEDS_SEED | {"volatile.apply_template": "create"}, {}, "add v1 cloud-init disk source=cloud-init:config"),
    ],
)
def test_vm_whose_drive_was_removed_is_refused(config: Config, devices: Devices, error: str) -> None:
    with pytest.raises(Invalid, match=error) if error else nullcontext():
        check_drives("v1", config, devices)


def test_settings_are_added_by_a_creation_or_rebuild_but_not_by_a_copy() -> None:
    database = ContainerDatabase()
    database.create("new", type=VM, config=UNSIGNED | NEEDS_AGENT)
    database.create("copy", type=VM, config=UNSIGNED | NEEDS_AGENT, is_new=False)
    database.create("rebuilt", type=VM)
    database.transact(lambda tx: db.record_rebuild(tx, "rebuilt", UNSIGNED | NEEDS_AGENT, ""))
    records = [expand(database.view, id).record for id in ("new", "rebuilt", "copy")]
    assert [(one.config.get("security.secureboot"), one.devices) for one in records] == [
        ("false", {"agent": AGENT}),
        ("false", {"agent": AGENT}),
        (None, {}),
    ]


def test_settings_of_a_profile_are_not_overridden() -> None:
    database = ContainerDatabase()
    secure = {"security.secureboot": "true"}
    database.transact(lambda tx: profile_db.replace(tx, "default", "default", "", secure, ROOT | {"mine": AGENT}))
    database.create("new", type=VM, config=UNSIGNED | NEEDS_AGENT)
    record = expand(database.view, "new").record
    assert (record.config, record.devices) == (UNSIGNED | NEEDS_AGENT, {})
