"""Transaction functions for server settings, certificates, profiles and members."""

import ssl

import pytest

from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.cluster_admin.accept_join import check_certificate
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid, NodeError, NotFound
from lxdnode.node.members import db as member_db
from lxdnode.node.profiles import db as profile_db
from lxdnode.node.records import schema_version
from lxdnode.node.records.members import MEMBERS, Member
from lxdnode.node.records.profiles import PROFILES, Profile
from lxdnode.node.settings import db as setting_db
from lxdnode.node.settings.keys import PASSWORD, hash_password, matches_password, render, with_port
from lxdnode.node.settings.settings import effective, value_of
from lxdnode.node.tls.keypair import generate
from lxdnode.raft.fsm.transaction import SCHEMA_VERSION
from tests.harness.fakes.db import FakeDatabase

OWN = generate()


@pytest.fixture
def world() -> FakeDatabase:
    return FakeDatabase()


# Server settings


def patch(world: FakeDatabase, **values: object) -> set[str]:
    named = {name.replace("__", "."): value for name, value in values.items()}
    return world.transact(lambda draft: setting_db.change(draft, 1, named, "00ff", replace=False))


def test_default_setting_is_not_stored(world: FakeDatabase) -> None:
    assert patch(world, images__auto_update_interval="6") == set()
    assert patch(world, images__auto_update_interval="7") == {"images.auto_update_interval"}
    assert effective(world.view, 1) == {"images.auto_update_interval": "7"}
    patch(world, images__auto_update_interval="")
    assert effective(world.view, 1) == {}


def test_put_resets_omitted_keys_and_keeps_password_sent_as_true(world: FakeDatabase) -> None:
    patch(world, core__proxy_http="http://x", core__trust_password="secret")
    world.transact(lambda draft: setting_db.change(draft, 1, {PASSWORD: True}, "", replace=True))
    assert effective(world.view, 1) == {PASSWORD: "00ff"}
    assert render(effective(world.view, 1)) == {PASSWORD: True}
    world.transact(lambda draft: setting_db.change(draft, 1, {}, "", replace=True))
    assert effective(world.view, 1) == {}


def test_member_specific_keys_apply_to_one_member(world: FakeDatabase) -> None:
    patch(world, core__https_address="192.0.2.1")
    assert value_of(world.view, 1, "core.https_address") == "192.0.2.1:8443"
    assert value_of(world.view, 2, "core.https_address") == ""


@pytest.mark.parametrize(
    ("values", "message"),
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
            "cannot set 'images.compression_algorithm' to 'nosuchtool': Invalid compression algorithm \"nosuchtool\"",
        ),
        *(
            ({key: value}, f"cannot set '{key}' to '{value}': Invalid compression algorithm \"{value}\"")
            for key in ("images.compression_algorithm", "backups.compression_algorithm")
            for value in (
                "cat",
                "gzip -9; touch /tmp/evil",
                "xz -1 2",
                "xz -T",
                "xz -T 2 file",
                "xz -T $x",
                "zstd -o x",
            )
        ),
    ],
)
def test_invalid_setting_gives_lxd_error(world: FakeDatabase, values: dict[str, object], message: str) -> None:
    with pytest.raises(Invalid) as caught:
        world.transact(lambda draft: setting_db.change(draft, 1, values, "", replace=False))
    assert str(caught.value).startswith(message)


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
        assert setting_db.advertised_address(config) == address
    else:
        with pytest.raises(Invalid):
            setting_db.advertised_address(config)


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
    assert setting_db.listen_addresses({"core.https_address": listening, "cluster.https_address": given}) == addresses


@pytest.mark.parametrize("address", ["[::]:8443", "0.0.0.0", "::", ":8443"])
def test_cluster_address_cannot_be_wildcard(world: FakeDatabase, address: str) -> None:
    with pytest.raises(Invalid, match="Wildcard addresses aren't allowed"):
        patch(world, cluster__https_address=address)


# Certificates


def test_certificate_is_found_by_fingerprint_prefix(world: FakeDatabase) -> None:
    pair = generate()
    fingerprint = world.transact(lambda draft: certificate_db.add(draft, pair.der, "laptop"))
    assert fingerprint == pair.fingerprint
    assert certificate_db.find(world.view, fingerprint[:8])[1].name == "laptop"
    with pytest.raises(AlreadyExists, match="^Certificate already in trust store$"):
        world.transact(lambda draft: certificate_db.add(draft, pair.der, "again"))
    world.transact(lambda draft: certificate_db.remove(draft, fingerprint[:8]))
    with pytest.raises(NotFound):
        certificate_db.find(world.view, fingerprint)


def test_base64_certificate_may_contain_newlines() -> None:
    pair = generate()
    assert certificate_db.decode("\r\n".join(pair.certificate.splitlines()[1:-1])) == pair.der


def test_invalid_certificate_is_rejected() -> None:
    with pytest.raises(Invalid, match="^Invalid certificate material"):
        certificate_db.decode("AAAA")
    with pytest.raises(Invalid, match="^illegal base64"):
        certificate_db.decode("-----BEGIN")


# Profiles


def test_profile_create_update_rename_delete(world: FakeDatabase) -> None:
    id = world.transact(lambda draft: profile_db.create(draft, Profile(name="web", config={"user.a": "1"})))
    world.transact(lambda draft: profile_db.replace(draft, "default", "web", "for the web", {"user.b": "2"}, {}))
    assert world.view.get_by_name(PROFILES, "web") == (
        id,
        Profile(name="web", description="for the web", config={"user.b": "2"}),
    )
    world.transact(lambda draft: profile_db.rename(draft, "default", "web", "front"))
    assert world.view.get_by_name(PROFILES, "front")[0] == id
    world.transact(lambda draft: profile_db.remove(draft, "default", "front"))
    with pytest.raises(NotFound):
        world.view.get_by_name(PROFILES, "front")


@pytest.mark.parametrize(
    ("name", "message"),
    [("", "No name provided"), ("a/b", "Profile names may not contain slashes"), ("..", 'Invalid profile name ".."')],
)
def test_invalid_profile_name_is_rejected(world: FakeDatabase, name: str, message: str) -> None:
    with pytest.raises(Invalid) as caught:
        world.transact(lambda draft: profile_db.create(draft, Profile(name=name)))
    assert str(caught.value).startswith(message)


def test_used_and_default_profiles_cannot_be_deleted(world: FakeDatabase) -> None:
    id = world.transact(lambda draft: profile_db.create(draft, Profile(name="web")))
    world.transact(lambda draft: draft.add_reference(PROFILES.reference(id), "container:1"))
    with pytest.raises(Invalid, match="^Profile is currently in use"):
        world.transact(lambda draft: profile_db.remove(draft, "default", "web"))
    world.transact(lambda draft: profile_db.create(draft, Profile(name="default")))
    with pytest.raises(Forbidden, match="cannot be deleted"):
        world.transact(lambda draft: profile_db.remove(draft, "default", "default"))
    with pytest.raises(Forbidden, match="cannot be renamed"):
        world.transact(lambda draft: profile_db.rename(draft, "default", "default", "x"))


def test_invalid_profile_config_is_400_on_create_and_on_update(world: FakeDatabase) -> None:
    with pytest.raises(Invalid, match="Unknown configuration key: nope"):
        world.transact(lambda draft: profile_db.create(draft, Profile(name="web", config={"nope": "1"})))
    world.transact(lambda draft: profile_db.create(draft, Profile(name="web")))
    with pytest.raises(Invalid, match="Unknown configuration key: nope"):
        world.transact(lambda draft: profile_db.replace(draft, "default", "web", "", {"nope": "1"}, {}))


# Members


def joiner(name: str = "b", address: str = "192.0.2.2:8443", fingerprint: str = "fb") -> Member:
    return Member(number=0, name=name, address=address, fingerprint=fingerprint, level=SCHEMA_VERSION)


@pytest.fixture
def clustered(world: FakeDatabase) -> FakeDatabase:
    world.transact(lambda draft: member_db.first_member(draft, Member(number=1, voter=True, fingerprint="fa")))
    world.transact(lambda draft: member_db.bootstrap(draft, 1, "a", "192.0.2.1:8443", "PEM"))
    return world


def test_bootstrap_names_member_and_happens_once(clustered: FakeDatabase) -> None:
    assert member_db.is_clustered(clustered.view)
    assert member_db.get_by_name(clustered.view, "a").address == "192.0.2.1:8443"
    with pytest.raises(NodeError, match="^The member is already part of a cluster$"):
        clustered.transact(lambda draft: member_db.bootstrap(draft, 1, "c", "192.0.2.1:8443", "PEM"))


def test_bootstrap_requires_address(world: FakeDatabase) -> None:
    world.transact(lambda draft: member_db.first_member(draft, Member(number=1, voter=True)))
    with pytest.raises(NodeError, match=r"^no core\.https_address config is set on this node$"):
        world.transact(lambda draft: member_db.bootstrap(draft, 1, "a", "", "PEM"))


def test_joining_member_is_not_listed_until_joined(clustered: FakeDatabase) -> None:
    accepted = clustered.transact(lambda draft: member_db.accept(draft, joiner()))
    assert (accepted.number, accepted.phase) == (2, "joining")
    assert [member.name for member in member_db.members(clustered.view)] == ["a"]
    clustered.transact(lambda draft: member_db.set_phase(draft, 2, "member"))
    assert [member.name for member in member_db.members(clustered.view)] == ["a", "b"]


def test_interrupted_join_is_found_by_fingerprint(clustered: FakeDatabase) -> None:
    assert clustered.transact(lambda draft: member_db.accept(draft, joiner())).number == 2
    assert member_db.unfinished_joins(clustered.view, joiner().fingerprint) == [2]
    clustered.transact(lambda draft: member_db.set_phase(draft, 2, "member"))
    assert member_db.unfinished_joins(clustered.view, joiner().fingerprint) == []


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (joiner(name="a"), "cluster already has node with name a"),
        (joiner(address="192.0.2.1:8443"), "cluster already has node with address 192.0.2.1:8443"),
        (joiner(address=""), "node address must not be empty"),
    ],
)
def test_conflicting_or_invalid_joiner_is_rejected(clustered: FakeDatabase, other: Member, message: str) -> None:
    with pytest.raises(Invalid, match=f"^{message}"):
        clustered.transact(lambda draft: member_db.accept(draft, other))


@pytest.mark.parametrize("version", [1, 3, 0])
def test_joiner_with_unparsable_certificate_is_rejected(version: int) -> None:
    der = ssl.PEM_cert_to_DER_cert(OWN.certificate)
    check_certificate(der)
    mark = b"\xa0\x03\x02\x01"  # The version field, where 2 means X.509 v3.
    broken = der.replace(mark + b"\x02", mark + bytes([version]), 1) if version else der[:-30]
    with pytest.raises(Invalid, match="^Cannot parse the certificate of the joining server"):
        check_certificate(broken)


def test_common_schema_version_follows_latest_member_starts(clustered: FakeDatabase) -> None:
    with pytest.MonkeyPatch.context() as newer:
        newer.setattr("lxdnode.node.members.db.SCHEMA_VERSION", SCHEMA_VERSION + 1)
        clustered.transact(lambda draft: member_db.record_start(draft, 1, OWN, "0.2.0"))
        assert schema_version.common_schema_version(clustered.view) == SCHEMA_VERSION + 1
        clustered.transact(lambda draft: member_db.accept(draft, joiner()))
        assert schema_version.common_schema_version(clustered.view) == joiner().level, (
            "a joining member must be counted"
        )
        clustered.transact(lambda draft: member_db.record_start(draft, 2, OWN, "0.2.0"))
    assert schema_version.common_schema_version(clustered.view) == SCHEMA_VERSION + 1
    clustered.transact(lambda draft: member_db.record_start(draft, 2, OWN, "0.1.0"))
    clustered.transact(schema_version.raise_schema_version)
    assert clustered.state.level == SCHEMA_VERSION, "a downgraded member must be counted"


def test_joiner_with_old_schema_version_is_rejected(clustered: FakeDatabase) -> None:
    with pytest.MonkeyPatch.context() as newer:
        newer.setattr("lxdnode.node.members.db.SCHEMA_VERSION", SCHEMA_VERSION + 1)
        clustered.transact(lambda draft: member_db.record_start(draft, 1, OWN, "0.2.0"))
    assert clustered.transact(lambda draft: member_db.accept(draft, joiner())).number == 2, (
        "the schema version has not been raised yet"
    )
    clustered.transact(lambda draft: member_db.remove(draft, clustered.view.get(MEMBERS, "2") or joiner()))
    clustered.transact(schema_version.raise_schema_version)
    assert clustered.state.level == SCHEMA_VERSION + 1
    message = f"^schema version mismatch: cluster has {SCHEMA_VERSION + 1}, .* {SCHEMA_VERSION}: install lxd-node 0.2.0"
    with pytest.raises(Invalid, match=message):
        clustered.transact(lambda draft: member_db.accept(draft, joiner()))


def test_removed_member_name_is_reusable_but_number_is_not(clustered: FakeDatabase) -> None:
    clustered.transact(lambda draft: member_db.accept(draft, joiner()))
    clustered.transact(lambda draft: member_db.set_phase(draft, 2, "member"))
    clustered.transact(lambda draft: member_db.remove(draft, member_db.get_by_name(draft, "b")))
    assert clustered.transact(lambda draft: member_db.accept(draft, joiner())).number == 3


def test_member_rename_gives_lxd_errors(clustered: FakeDatabase) -> None:
    with pytest.raises(NodeError, match="Cannot rename the cluster member: it was not found"):
        clustered.transact(lambda draft: member_db.rename(draft, "x", "y"))
    with pytest.raises(AlreadyExists, match="^already exists$"):
        clustered.transact(lambda draft: member_db.rename(draft, "a", "a"))
    clustered.transact(lambda draft: member_db.rename(draft, "a", "z"))
    assert member_db.get_by_name(clustered.view, "z").number == 1


def test_only_member_cannot_be_removed_without_force(clustered: FakeDatabase) -> None:
    with pytest.raises(NodeError, match="^node is the only node in the cluster"):
        member_db.check_removable(clustered.view)
