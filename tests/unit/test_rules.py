"""Transaction functions for server settings, certificates, profiles and members."""

import ssl

import msgspec
import pytest

from lxdnode.node.certificates import rules as certificate_rules
from lxdnode.node.cluster.accept import check_certificate
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, NotFound
from lxdnode.node.members import rules as member_rules
from lxdnode.node.members.records import MEMBERS, Member
from lxdnode.node.profiles import rules as profile_rules
from lxdnode.node.profiles.records import PROFILES, Profile
from lxdnode.node.settings import rules as setting_rules
from lxdnode.node.settings.keys import PASSWORD, hash_password, matches_password, render, with_port
from lxdnode.node.settings.settings import effective, value_of
from lxdnode.node.store import levels
from lxdnode.node.store.documents import Draft
from lxdnode.node.wire.keypair import make
from lxdnode.raft.transaction import LEVEL
from tests.harness.documents import Documents

OWN = make()


@pytest.fixture
def world() -> Documents:
    return Documents()


# Server settings


def patch(world: Documents, **values: object) -> set[str]:
    named = {name.replace("__", "."): value for name, value in values.items()}
    return world.do(lambda draft: setting_rules.change(draft, 1, named, "00ff", replace=False))


def test_default_setting_is_not_stored(world: Documents) -> None:
    assert patch(world, images__auto_update_interval="6") == set()
    assert patch(world, images__auto_update_interval="7") == {"images.auto_update_interval"}
    assert effective(world.view, 1) == {"images.auto_update_interval": "7"}
    patch(world, images__auto_update_interval="")
    assert effective(world.view, 1) == {}


def test_put_resets_omitted_keys_and_keeps_password_sent_as_true(world: Documents) -> None:
    patch(world, core__proxy_http="http://x", core__trust_password="secret")
    world.do(lambda draft: setting_rules.change(draft, 1, {PASSWORD: True}, "", replace=True))
    assert effective(world.view, 1) == {PASSWORD: "00ff"}
    assert render(effective(world.view, 1)) == {PASSWORD: True}
    world.do(lambda draft: setting_rules.change(draft, 1, {}, "", replace=True))
    assert effective(world.view, 1) == {}


def test_member_specific_keys_apply_to_one_member(world: Documents) -> None:
    patch(world, core__https_address="192.0.2.1")
    assert value_of(world.view, 1, "core.https_address") == "192.0.2.1:8443"
    assert value_of(world.view, 2, "core.https_address") == ""


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ({"core.nothing": "x"}, "cannot set 'core.nothing' to 'x': unknown key"),
        (
            {"core.https_allowed_credentials": "x"},
            "cannot set 'core.https_allowed_credentials' to 'x': invalid boolean",
        ),
        (
            {"cluster.history_days": "-1"},
            "cannot set 'cluster.history_days' to '-1': value must not be negative",
        ),
        (
            {"cluster.offline_threshold": "2"},
            "cannot set 'cluster.offline_threshold' to '2': value must be greater than '4'",
        ),
        ({"cluster.offline_threshold": 2}, "cannot set 'cluster.offline_threshold': invalid type float64"),
        ({"a": "1", "b": "2"}, "cannot set 'a' to '1': unknown key (and 1 more errors)"),
        (
            {"storage.zfs_pool_name": "x"},
            "cannot set 'storage.zfs_pool_name' to 'x': deprecated: use storage pool configuration",
        ),
        (
            {"images.compression_algorithm": "nosuchtool"},
            "cannot set 'images.compression_algorithm' to 'nosuchtool': "
            'exec: "nosuchtool": executable file not found in $PATH',
        ),
        *(
            ({key: value}, f"cannot set '{key}' to '{value}': Invalid compression algorithm \"{value}\"")
            for key in ("images.compression_algorithm", "backups.compression_algorithm")
            for value in ("cat", "gzip -9; touch /tmp/evil")
        ),
    ],
)
def test_invalid_setting_gives_lxd_error(world: Documents, values: dict[str, object], words: str) -> None:
    with pytest.raises(Invalid) as caught:
        world.do(lambda draft: setting_rules.change(draft, 1, values, "", replace=False))
    assert str(caught.value) == words


def test_default_port_is_added_to_addresses() -> None:
    assert [with_port(text) for text in ("", "h", "h:1", "[::1]", "[::1]:9", "fe80::1", ":9", "h:")] == [
        "", "h:8443", "h:1", "[::1]:8443", "[::1]:9", "[fe80::1]:8443", ":9", "h:8443",
    ]  # fmt: skip


def test_password_hash_matches_only_its_password() -> None:
    stored = hash_password("secret")
    assert matches_password(stored, "secret")
    assert not matches_password(stored, "Secret")
    assert "secret" not in stored


@pytest.mark.parametrize(
    ("listening", "given", "address"),
    [
        ("192.0.2.1:8443", "", "192.0.2.1:8443"),
        ("[::]:8443", "192.0.2.1:8443", "192.0.2.1:8443"),
        (":8443", "", None),
        ("", "", None),
        ("192.0.2.1:8443", "192.0.2.2:8443", "192.0.2.2:8443"),
        ("", "192.0.2.1:9443", "192.0.2.1:9443"),
    ],
)
def test_advertised_address_must_be_specific(listening: str, given: str, address: str | None) -> None:
    config = {"core.https_address": listening, "cluster.https_address": given}
    if address is not None:
        assert setting_rules.advertised(config) == address
    else:
        with pytest.raises(Invalid):
            setting_rules.advertised(config)


@pytest.mark.parametrize(
    ("listening", "given", "addresses"),
    [
        ("", "", ()),
        ("192.0.2.1:8443", "", ("192.0.2.1:8443",)),
        ("", "192.0.2.1:8443", ("192.0.2.1:8443",)),
        ("192.0.2.1:8443", "192.0.2.1:8443", ("192.0.2.1:8443",)),
        ("192.0.2.1:8443", "192.0.2.2:8443", ("192.0.2.1:8443", "192.0.2.2:8443")),
        ("[::]:8443", "192.0.2.1:8443", ("[::]:8443",)),
        (":8443", "[2001:db8::1]:8443", (":8443",)),
        ("[::]:8443", "192.0.2.1:9443", ("[::]:8443", "192.0.2.1:9443")),
        ("0.0.0.0:8443", "192.0.2.1:8443", ("0.0.0.0:8443",)),
        ("0.0.0.0:8443", "[2001:db8::1]:8443", ("0.0.0.0:8443", "[2001:db8::1]:8443")),
    ],
)
def test_cluster_address_gets_listener_unless_already_covered(
    listening: str, given: str, addresses: tuple[str, ...]
) -> None:
    assert setting_rules.listened({"core.https_address": listening, "cluster.https_address": given}) == addresses


@pytest.mark.parametrize("address", ["[::]:8443", "0.0.0.0", "::", ":8443"])
def test_cluster_address_cannot_be_wildcard(world: Documents, address: str) -> None:
    with pytest.raises(Invalid, match="Wildcard addresses aren't allowed$"):
        patch(world, cluster__https_address=address)


# Certificates


def test_certificate_is_found_by_fingerprint_prefix(world: Documents) -> None:
    pair = make()
    fingerprint = world.do(lambda draft: certificate_rules.add(draft, pair.der, "laptop"))
    assert fingerprint == pair.fingerprint
    assert certificate_rules.find(world.view, fingerprint[:8])[1].name == "laptop"
    with pytest.raises(Invalid, match="^Certificate already in trust store$"):
        world.do(lambda draft: certificate_rules.add(draft, pair.der, "again"))
    world.do(lambda draft: certificate_rules.remove(draft, fingerprint[:8]))
    with pytest.raises(NotFound):
        certificate_rules.find(world.view, fingerprint)


def test_base64_certificate_may_contain_newlines() -> None:
    pair = make()
    assert certificate_rules.decode("\r\n".join(pair.certificate.splitlines()[1:-1])) == pair.der


def test_invalid_certificate_is_rejected() -> None:
    with pytest.raises(Invalid, match="^invalid certificate material"):
        certificate_rules.decode("AAAA")
    with pytest.raises(Invalid, match="^illegal base64"):
        certificate_rules.decode("-----BEGIN")


# Profiles


def test_profile_create_update_rename_delete(world: Documents) -> None:
    id = world.do(lambda draft: profile_rules.create(draft, Profile(name="web", config={"user.a": "1"})))
    world.do(lambda draft: profile_rules.replace(draft, "web", "for the web", {"user.b": "2"}, {}))
    assert world.view.named(PROFILES, "web") == (
        id,
        Profile(name="web", description="for the web", config={"user.b": "2"}),
    )
    world.do(lambda draft: profile_rules.rename(draft, "web", "front"))
    assert world.view.named(PROFILES, "front")[0] == id
    world.do(lambda draft: profile_rules.remove(draft, "front"))
    with pytest.raises(NotFound):
        world.view.named(PROFILES, "front")


@pytest.mark.parametrize(
    ("name", "words"),
    [("", "No name provided"), ("a/b", "Profile names may not contain slashes"), ("..", "Invalid profile name '..'")],
)
def test_invalid_profile_name_is_rejected(world: Documents, name: str, words: str) -> None:
    with pytest.raises(Invalid) as caught:
        world.do(lambda draft: profile_rules.create(draft, Profile(name=name)))
    assert str(caught.value) == words


def test_used_and_default_profiles_cannot_be_deleted(world: Documents) -> None:
    id = world.do(lambda draft: profile_rules.create(draft, Profile(name="web")))
    world.do(lambda draft: draft.refer(PROFILES.reference(id), "container:1"))
    with pytest.raises(Invalid, match="^Profile is currently in use$"):
        world.do(lambda draft: profile_rules.remove(draft, "web"))
    world.do(lambda draft: profile_rules.create(draft, Profile(name="default")))
    with pytest.raises(Forbidden, match="cannot be deleted"):
        world.do(lambda draft: profile_rules.remove(draft, "default"))
    with pytest.raises(Forbidden, match="cannot be renamed"):
        world.do(lambda draft: profile_rules.rename(draft, "default", "x"))


def test_invalid_profile_config_is_400_on_create_and_500_on_update(world: Documents) -> None:
    with pytest.raises(Invalid, match="Unknown configuration key: nope"):
        world.do(lambda draft: profile_rules.create(draft, Profile(name="web", config={"nope": "1"})))
    world.do(lambda draft: profile_rules.create(draft, Profile(name="web")))
    with pytest.raises(NodeError, match="Unknown configuration key: nope") as caught:
        world.do(lambda draft: profile_rules.replace(draft, "web", "", {"nope": "1"}, {}))
    assert not isinstance(caught.value, Invalid)


# Members


def joiner(name: str = "b", address: str = "192.0.2.2:8443", fingerprint: str = "fb") -> Member:
    return Member(number=0, name=name, address=address, fingerprint=fingerprint)


@pytest.fixture
def clustered(world: Documents) -> Documents:
    world.do(lambda draft: member_rules.first_member(draft, Member(number=1, voter=True, fingerprint="fa")))
    world.do(lambda draft: member_rules.bootstrap(draft, 1, "a", "192.0.2.1:8443", "PEM"))
    return world


def test_bootstrap_names_member_and_happens_once(clustered: Documents) -> None:
    assert member_rules.is_clustered(clustered.view)
    assert member_rules.named(clustered.view, "a").address == "192.0.2.1:8443"
    with pytest.raises(NodeError, match="^the node is already part of a cluster$"):
        clustered.do(lambda draft: member_rules.bootstrap(draft, 1, "c", "192.0.2.1:8443", "PEM"))


def test_bootstrap_requires_address(world: Documents) -> None:
    world.do(lambda draft: member_rules.first_member(draft, Member(number=1, voter=True)))
    with pytest.raises(NodeError, match=r"^no core\.https_address config is set on this node$"):
        world.do(lambda draft: member_rules.bootstrap(draft, 1, "a", "", "PEM"))


def test_joining_member_is_not_listed_until_joined(clustered: Documents) -> None:
    accepted = clustered.do(lambda draft: member_rules.accept(draft, joiner()))
    assert (accepted.number, accepted.phase) == (2, "joining")
    assert [member.name for member in member_rules.members(clustered.view)] == ["a"]
    clustered.do(lambda draft: member_rules.set_phase(draft, 2, "member"))
    assert [member.name for member in member_rules.members(clustered.view)] == ["a", "b"]


def test_interrupted_join_is_found_by_fingerprint(clustered: Documents) -> None:
    assert clustered.do(lambda draft: member_rules.accept(draft, joiner())).number == 2
    assert member_rules.unfinished_joins(clustered.view, joiner().fingerprint) == [2]
    clustered.do(lambda draft: member_rules.set_phase(draft, 2, "member"))
    assert member_rules.unfinished_joins(clustered.view, joiner().fingerprint) == []


@pytest.mark.parametrize(
    ("other", "words"),
    [
        (joiner(name="a"), "cluster already has node with name a"),
        (joiner(address="192.0.2.1:8443"), "cluster already has node with address 192.0.2.1:8443"),
        (joiner(address=""), "node address must not be empty"),
        (msgspec.structs.replace(joiner(), level=0), "schema version mismatch"),
    ],
)
def test_conflicting_or_invalid_joiner_is_rejected(clustered: Documents, other: Member, words: str) -> None:
    with pytest.raises(Invalid, match=f"^{words}"):
        clustered.do(lambda draft: member_rules.accept(draft, other))


@pytest.mark.parametrize("version", [1, 3, 0])
def test_joiner_with_unparsable_certificate_is_rejected(version: int) -> None:
    der = ssl.PEM_cert_to_DER_cert(OWN.certificate)
    check_certificate(der)
    mark = b"\xa0\x03\x02\x01"  # The version field, where 2 means X.509 v3.
    broken = der.replace(mark + b"\x02", mark + bytes([version]), 1) if version else der[:-30]
    with pytest.raises(Invalid, match="^Cannot parse the certificate of the joining server"):
        check_certificate(broken)


def test_common_schema_version_follows_latest_member_starts(clustered: Documents) -> None:
    with pytest.MonkeyPatch.context() as newer:
        newer.setattr("lxdnode.node.members.rules.LEVEL", LEVEL + 1)
        clustered.do(lambda draft: member_rules.start(draft, 1, OWN, "0.2.0"))
        assert levels.common_level(clustered.view) == LEVEL + 1
        clustered.do(lambda draft: member_rules.accept(draft, joiner()))
        assert levels.common_level(clustered.view) == LEVEL, "a joining member counts"
        clustered.do(lambda draft: member_rules.start(draft, 2, OWN, "0.2.0"))
    assert levels.common_level(clustered.view) == LEVEL + 1
    clustered.do(_start_of_a_program_that_reports_no_level)
    assert levels.common_level(clustered.view) == LEVEL
    clustered.do(levels.raise_level)
    assert clustered.state.level == LEVEL


def _start_of_a_program_that_reports_no_level(draft: Draft) -> None:
    old = member_rules.find_member(draft, 2)
    assert old is not None
    draft.put(MEMBERS, "2", msgspec.structs.replace(old, incarnation=old.incarnation + 1, version="0.1.0"))


def test_joiner_with_old_schema_version_is_rejected(clustered: Documents) -> None:
    with pytest.MonkeyPatch.context() as newer:
        newer.setattr("lxdnode.node.members.rules.LEVEL", LEVEL + 1)
        clustered.do(lambda draft: member_rules.start(draft, 1, OWN, "0.2.0"))
    assert clustered.do(lambda draft: member_rules.accept(draft, joiner())).number == 2, "the level is not raised yet"
    clustered.do(lambda draft: member_rules.remove(draft, clustered.view.get(MEMBERS, "2") or joiner()))
    clustered.do(levels.raise_level)
    assert clustered.state.level == LEVEL + 1
    with pytest.raises(Invalid, match="^schema version mismatch: cluster has 2, .* server 1: install lxd-node 0.2.0"):
        clustered.do(lambda draft: member_rules.accept(draft, joiner()))


def test_removed_member_name_is_reusable_but_number_is_not(clustered: Documents) -> None:
    clustered.do(lambda draft: member_rules.accept(draft, joiner()))
    clustered.do(lambda draft: member_rules.set_phase(draft, 2, "member"))
    clustered.do(lambda draft: member_rules.remove(draft, member_rules.named(draft, "b")))
    assert clustered.do(lambda draft: member_rules.accept(draft, joiner())).number == 3


def test_member_rename_gives_lxd_errors(clustered: Documents) -> None:
    with pytest.raises(NodeError, match="expected to update one row, not 0"):
        clustered.do(lambda draft: member_rules.rename(draft, "x", "y"))
    with pytest.raises(AlreadyExists, match="^already exists$"):
        clustered.do(lambda draft: member_rules.rename(draft, "a", "a"))
    clustered.do(lambda draft: member_rules.rename(draft, "a", "z"))
    assert member_rules.named(clustered.view, "z").number == 1


def test_only_member_cannot_be_removed_without_force(clustered: Documents) -> None:
    with pytest.raises(NodeError, match="^node is the only node in the cluster$"):
        member_rules.check_removable(clustered.view)
