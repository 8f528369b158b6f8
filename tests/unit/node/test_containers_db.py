"""Container transaction functions: names, claims, references and volatile keys."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lxdnode.drivers.linux.idmap import Range, decode
from lxdnode.node.errors import Invalid, NodeError, NotFound
from lxdnode.node.instances import db as instance_db
from lxdnode.node.instances.config import instance_types, validation, volatile
from lxdnode.node.instances.lifecycle import creation
from lxdnode.node.moves import db as move_db
from lxdnode.node.networks.used_by import nics_of
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records.instances import INSTANCES, RUNNING, STATUS, STOPPED, expand
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.store.tables import CLAIMS
from tests.harness.fakes.container_db import HOST, NIC, ROOT, ContainerDatabase


@pytest.fixture
def world() -> ContainerDatabase:
    return ContainerDatabase()


def test_empty_config_value_means_unset(world: ContainerDatabase) -> None:
    strict, loose = {"limits.memory": "1GB"}, {"limits.memory": "", "user.x": ""}
    world.transact(lambda draft: profile_db.create(draft, Profile(name="strict", config=strict)))
    world.transact(lambda draft: profile_db.create(draft, Profile(name="loose", config=loose)))
    plugged = {"root": ROOT["root"] | {"size": ""}}
    world.create("c1", config=loose, devices=plugged, profiles=["strict", "loose"])
    result = expand(world.view, "c1")
    assert result.config["limits.memory"] == "1GB" and "user.x" not in result.config
    assert result.record.devices == ROOT
    world.transact(lambda draft: profile_db.replace(draft, "default", "strict", "", {"limits.memory": ""}, plugged))
    assert world.view.get_by_name(PROFILES, "strict")[1] == Profile(name="strict", devices=ROOT)
    world.update("c1", config={"limits.memory": "", "user.y": "1"})
    assert "limits.memory" not in expand(world.view, "c1").config


def test_profile_root_disk_can_change_unless_container_relies_on_it(world: ContainerDatabase) -> None:
    world.transact(lambda draft: profile_db.create(draft, Profile(name="p")))
    world.create("own", devices=ROOT, profiles=["p"])

    elsewhere = {"root": ROOT["root"] | {"pool": "other"}}
    world.transact(lambda draft: profile_db.replace(draft, "default", "p", "", {}, elsewhere))
    world.update("own", profiles=["default"])
    world.create("relies", profiles=["default"])
    with pytest.raises(NodeError, match="relies on this profile's root disk"):
        world.transact(lambda draft: profile_db.replace(draft, "default", "default", "", {}, NIC))


def test_imported_unsupported_keys_are_kept_and_do_not_block_edits(world: ContainerDatabase) -> None:
    newer = {"cluster.future": "stop", "limits.memory": "1GB"}
    plugged = {"root": ROOT["root"] | {"io.future": "nvme"}}
    with pytest.raises(NodeError, match="Unknown configuration key: cluster.future"):
        world.create("asked", config=newer)
    world.create("c1", config=newer, devices=plugged, source_config=(newer, plugged))
    world.update("c1", config=newer | {"user.x": "1"})
    assert expand(world.view, "c1").record.devices == plugged
    with pytest.raises(NodeError, match="Unknown configuration key: cluster.future"):
        world.update("c1", config={"cluster.future": "migrate"})
    with pytest.raises(NodeError, match='Invalid device option "io.other"'):
        world.update("c1", devices={"root": plugged["root"] | {"io.other": "none"}})
    world.transact(lambda draft: instance_db.check_with_profiles(draft, "c1", HOST))
    world.transact(lambda draft: profile_db.create(draft, Profile(name="new", config={"boot.debug_edk2": "true"})))
    world.update("c1", config={}, devices=ROOT, profiles=["default", "new"])
    with pytest.raises(Invalid, match="Unknown configuration key: cluod-init"):
        world.transact(
            lambda draft: profile_db.create(draft, Profile(name="typo", config={"cluod-init.user-data": "x"}))
        )


def test_nic_network_property_resolves_to_parent(world: ContainerDatabase) -> None:
    nic = {"type": "nic", "network": "lxdbr0", "name": "eth0"}
    world.create("c1", devices={"eth0": nic})
    result = expand(world.view, "c1")
    assert result.devices["eth0"] == nic and [one.parent for one in nics_of(result)] == ["lxdbr0"]
    with pytest.raises(NodeError, match='Cannot use "parent" property in conjunction with "network"'):
        world.create("c2", devices={"eth0": nic | {"parent": "br0"}})


# Names and instance types


@pytest.mark.parametrize("name", ["a", "A1", "a-b", "c" * 63])
def test_valid_hostname_is_accepted_as_name(name: str) -> None:
    validation.check_name(name)


@pytest.mark.parametrize("name", ["", "1a", "-a", "a-", "a.b", "a_b", "ä", "c" * 64, "a\n"])
def test_invalid_hostname_is_rejected_as_name(name: str) -> None:
    with pytest.raises(NodeError, match=r"^Invalid instance name: Name "):
        validation.check_name(name)


def test_generated_name_must_be_unused() -> None:
    assert creation.generate_name(lambda name: False).count("-") == 1
    with pytest.raises(NodeError, match="after 100 tries"):
        creation.generate_name(lambda name: True)


def test_instance_types() -> None:
    assert instance_types.limits("c2-m4") == {"limits.cpu": "2", "limits.memory": "4096MB"}
    assert instance_types.limits("c0.5-m0.2") == {
        "limits.cpu": "1",
        "limits.cpu.allowance": "50%",
        "limits.memory": "204MB",
    }
    assert instance_types.limits("gce:f1-micro") == {
        "limits.cpu": "1",
        "limits.cpu.allowance": "20%",
        "limits.memory": "614MB",
    }
    with pytest.raises(Invalid, match="^Bad instance type: a:b:c$"):
        instance_types.limits("a:b:c")
    for wrong in ("", "gce:t2.micro", "c", "-", "m-c"):
        with pytest.raises(Invalid, match="Provided instance type doesn't exist"):
            instance_types.limits(wrong)


# Creation


def test_new_container_has_volatile_keys(world: ContainerDatabase) -> None:
    world.create("c1")
    result = expand(world.view, "c1")
    assert result.record.phase == "created" and result.record.pool == "default"
    keys = result.status.volatile
    assert keys["volatile.eth0.name"] == "eth0" and keys["volatile.eth0.hwaddr"].startswith("00:16:3e:")
    assert keys["volatile.apply_template"] == "create" and keys["volatile.last_state.idmap"] == "[]"
    assert decode(keys["volatile.idmap.next"]) == HOST.range.full_map()  # type: ignore[union-attr]  # HOST has a range.


def test_generated_mac_addresses_are_unique(world: ContainerDatabase, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = iter([b"\0\0\1", b"\0\0\1", b"\0\0\2"])
    monkeypatch.setattr("secrets.token_bytes", lambda count: next(drawn))
    for id in ("c1", "c2"):
        world.create(id)
    addresses = [expand(world.view, id).status.volatile["volatile.eth0.hwaddr"] for id in ("c1", "c2")]
    assert addresses == ["00:16:3e:00:00:01", "00:16:3e:00:00:02"]


def test_isolated_idmaps_are_disjoint_and_reused(world: ContainerDatabase) -> None:
    isolated = {"security.idmap.isolated": "true"}
    for id in ("c1", "c2"):
        world.create(id, config=isolated)
    world.create("c3", config=isolated | {"security.idmap.size": "131072"})
    bases = [int(expand(world.view, id).status.volatile["volatile.idmap.base"]) for id in ("c1", "c2", "c3")]
    assert bases == [100_000 + 65_536 * slot for slot in (1, 2, 3)]
    world.transact(lambda draft: instance_db.delete_records(draft, "c2"))
    world.create("c4", config=isolated)
    assert expand(world.view, "c4").status.volatile["volatile.idmap.base"] == str(bases[1])
    with pytest.raises(NodeError, match=r"^Not enough uid/gid available for the container\.$"):
        world.create("c5", config=isolated | {"security.idmap.size": str(9 * 65_536)})


def test_host_without_id_range_allows_only_privileged_containers(world: ContainerDatabase) -> None:
    bare = instance_db.Host(1, 7, None)
    wanted = instance_db.InstanceSpec("c1")
    with pytest.raises(NodeError, match="^LXD doesn't have a uid/gid allocation"):
        world.transact(lambda draft: instance_db.reserve(draft, "c1", wanted, bare, ""))
    privileged = instance_db.InstanceSpec("c1", config={"security.privileged": "true"})
    world.transact(lambda draft: instance_db.reserve(draft, "c1", privileged, bare, ""))
    assert expand(world.view, "c1").status.volatile["volatile.idmap.next"] == "[]"


def test_confirming_aborted_container_raises_not_found(world: ContainerDatabase) -> None:
    world.transact(lambda draft: instance_db.reserve(draft, "c1", instance_db.InstanceSpec("c1"), HOST, "op"))
    world.transact(lambda draft: instance_db.delete_records(draft, "c1"))
    with pytest.raises(NotFound):
        world.transact(lambda draft: instance_db.mark_created(draft, "c1"))
    assert world.remaining_records() == []


# Updates


def test_put_preserves_omitted_idmap_and_last_state_keys(world: ContainerDatabase) -> None:
    world.create("c1")
    before = expand(world.view, "c1").status.volatile
    world.update("c1", config={"user.a": "1"})
    after = expand(world.view, "c1").status.volatile
    kept = {key for key in before if key.startswith(("volatile.last_state.", "volatile.idmap."))}
    assert kept and {key: after[key] for key in kept} == {key: before[key] for key in kept}
    assert after["volatile.eth0.hwaddr"] != before["volatile.eth0.hwaddr"]  # Dropped keys are regenerated.
    assert "volatile.apply_template" not in after


def test_removing_nic_releases_mac_address(world: ContainerDatabase) -> None:
    world.create("c1")
    claimed = list(world.view.raw_records(CLAIMS.name, volatile.MACS))
    world.update("c1", devices={"eth0": {"type": "none"}})
    assert list(world.view.raw_records(CLAIMS.name, volatile.MACS)) == []
    world.update("c1", devices={"eth0": {"type": "nic", "nictype": "p2p", "hwaddr": claimed[0]}})
    assert "volatile.eth0.hwaddr" not in expand(world.view, "c1").status.volatile


def test_update_cannot_change_root_disk_pool(world: ContainerDatabase) -> None:
    world.transact(lambda draft: profile_db.create(draft, Profile(name="bare")))
    other = {"root": {"type": "disk", "path": "/", "pool": "other"}}
    world.transact(lambda draft: profile_db.create(draft, Profile(name="other", devices=other)))
    world.create("c1", devices=ROOT)
    fields: Any
    for fields, message in [
        ({"devices": {}, "profiles": ["bare"]}, "rely on a profile's root disk device but none was found"),
        ({"devices": other}, "Cannot update root disk device pool name to "),
        ({"devices": {}, "profiles": ["other"]}, "Cannot update root disk device pool name to "),
    ]:
        with pytest.raises(NodeError, match=message):
            world.update("c1", **fields)


def test_state_transition_changes_only_status(world: ContainerDatabase) -> None:
    world.create("c1")
    revision = world.view.revision(INSTANCES, "c1")
    world.transact(lambda draft: instance_db.transition(draft, "c1", RUNNING, used_at=5.0, last_state__power="RUNNING"))
    status = world.view.get(STATUS, "c1")
    assert status is not None and (status.state, status.last_used_at) == (RUNNING, 5.0)
    assert instance_db.is_running(world.view, "c1")
    world.transact(lambda draft: instance_db.transition(draft, "c1", STOPPED, apply_template=None))
    assert "volatile.apply_template" not in expand(world.view, "c1").status.volatile
    assert world.view.revision(INSTANCES, "c1") == revision


def test_rename_keeps_pending_create_templates(world: ContainerDatabase) -> None:
    world.create("c1")
    for name, trigger in (("c2", "create"), ("c3", "rename")):
        world.transact(lambda draft, name=name: instance_db.rename(draft, "c1", name))
        assert expand(world.view, "c1").status.volatile["volatile.apply_template"] == trigger
        world.transact(lambda draft: instance_db.transition(draft, "c1", STOPPED, apply_template=None))


# References


@settings(max_examples=40, deadline=None)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(["create", "update", "forget", "rename"]),
            st.sampled_from(["a", "b"]),
            st.lists(st.sampled_from(["default", "x", "y"]), unique=True, max_size=3),
        ),
        max_size=12,
    )
)
def test_profile_references_match_full_scan(steps: list[tuple[str, str, list[str]]]) -> None:
    world = ContainerDatabase()
    for name in ("x", "y"):
        world.transact(lambda draft, name=name: profile_db.create(draft, Profile(name=name)))
    for step, id, chosen in steps:
        exists = world.view.get(INSTANCES, id) is not None
        if step == "create" and not exists:
            world.create(id, devices=ROOT, profiles=chosen)
        elif step == "update" and exists:
            world.update(id, profiles=chosen)
        elif step == "rename" and exists:
            world.transact(lambda draft, id=id: instance_db.rename(draft, id, expand(draft, id).name + "n"))
        elif step == "forget":
            world.transact(lambda draft, id=id: instance_db.delete_records(draft, id))
        view = world.view
        for name in ("default", "x", "y"):
            profile = view.get_by_name(PROFILES, name)[0]
            users = [
                INSTANCES.reference(one) for one, container in view.all(INSTANCES) if profile in container.profiles
            ]
            assert view.users(PROFILES.reference(profile)) == users
    for id in ("a", "b"):
        world.transact(lambda draft, id=id: instance_db.delete_records(draft, id))
    assert world.remaining_records() == []


def test_abandoned_move_can_be_superseded_by_takeover(world: ContainerDatabase) -> None:
    world.create("c1")
    world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "first"))
    with pytest.raises(NodeError, match='busy running a "move" operation'):
        world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "second"))
    world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "second", is_abandoned=True))
    with pytest.raises(NodeError, match="was aborted"):
        world.transact(lambda draft: move_db.complete(draft, "c1", "c1", "first", instance_db.Host(2, 7, HOST.range)))
    world.transact(lambda draft: move_db.complete(draft, "c1", "c1", "second", instance_db.Host(3, 7, HOST.range)))


def test_live_move_requires_same_name_and_idmap(world: ContainerDatabase) -> None:
    world.create("c1", config={"security.idmap.isolated": "true"})
    world.transact(lambda draft: instance_db.transition(draft, "c1", RUNNING))
    with pytest.raises(NodeError, match="Instance is running. Stop it first"):
        world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "op"))
    with pytest.raises(NodeError, match='source "c1" and target "c2" name be identical'):
        world.transact(lambda draft: move_db.begin(draft, "c1", "c2", "op", live=True))
    world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "op", live=True))
    elsewhere = instance_db.Host(2, 7, Range(500_000, 10 * 65_536))
    with pytest.raises(NodeError, match="its ID map on the source member .* differs from the one on the target"):
        world.transact(lambda draft: move_db.complete(draft, "c1", "c1", "op", elsewhere, live=True))
    world.transact(
        lambda draft: move_db.complete(draft, "c1", "c1", "op", instance_db.Host(2, 7, HOST.range), live=True)
    )
    assert expand(world.view, "c1").record.member == 2


def test_update_rollback_does_not_restore_applied_templates(world: ContainerDatabase) -> None:
    world.create("c1")
    old = expand(world.view, "c1")
    world.update("c1", description="refused")
    new = expand(world.view, "c1")
    world.transact(lambda draft: instance_db.transition(draft, "c1", RUNNING, apply_template=None))
    world.transact(lambda draft: instance_db.roll_back_update(draft, old, new, HOST))
    result = expand(world.view, "c1")
    assert result.record == old.record and "volatile.apply_template" not in result.config


def test_update_rollback_does_not_undo_takeover(world: ContainerDatabase) -> None:
    world.create("c1")
    old = expand(world.view, "c1")
    world.update("c1", description="refused")
    new = expand(world.view, "c1")
    world.transact(lambda draft: move_db.begin(draft, "c1", "c1", "take", is_abandoned=True))
    world.transact(lambda draft: move_db.complete(draft, "c1", "c1", "take", instance_db.Host(2, 1, HOST.range)))
    world.transact(lambda draft: instance_db.roll_back_update(draft, old, new, HOST))
    assert expand(world.view, "c1").record.member == 2


def test_second_creation_is_told_that_the_first_is_running() -> None:
    database = ContainerDatabase()
    database.transact(lambda tx: instance_db.reserve(tx, "first", instance_db.InstanceSpec("web"), HOST, "op"))
    with pytest.raises(NodeError, match='Instance is busy running a "create" operation$'):
        database.create("second", "web")
    database.transact(lambda tx: instance_db.mark_created(tx, "first"))
    with pytest.raises(NodeError, match='This "instances" entry already exists$'):
        database.create("second", "web")
