"""Validation of `cloud-init.ssh-keys.*`, and where the keys end up in a guest's cloud-config."""

import pytest
import yaml

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.errors import DriverError
from lxdnode.node.records.instance_keys import validate_config
from lxdnode.node.records.ssh_keys import PREFIX, merge

KEY = "ssh-ed25519 AAAAC3 laptop: #1"
CONFIG = {PREFIX + "a": f"bob:{KEY}\n", PREFIX + "b": "bob:gh:bob", PREFIX + "c": "none"}
BOB = {"name": "bob", "ssh_authorized_keys": [KEY], "ssh_import_id": ["gh:bob"]}
USER_DATA = "cloud-init.user-data"
VENDOR_DATA = "cloud-init.vendor-data"


@pytest.mark.parametrize(
    "text", ["", "#!/bin/sh", "#cloud-config\nruncmd: [a]", "#cloud-config\n" + "[" * 5000], ids=len
)
def test_vendor_data_takes_the_keys_and_keeps_the_default_user(text: str) -> None:
    validate_config(config := CONFIG | {USER_DATA: text})
    merged = merge(config)
    assert merged[USER_DATA] == text
    assert merged[VENDOR_DATA].startswith("#cloud-config\n")
    assert yaml.safe_load(merged[VENDOR_DATA]) == {"users": ["default", BOB]}


def test_user_data_takes_the_keys_if_the_vendor_data_is_a_script() -> None:
    assert yaml.safe_load(merge(CONFIG | {VENDOR_DATA: "#!/bin/sh"})[USER_DATA]) == {"users": ["default", BOB]}


@pytest.mark.parametrize("key", [USER_DATA, "user.user-data", "user.vendor-data"])
def test_existing_users_and_values_are_kept(key: str) -> None:
    text = "#cloud-config\nx: [0644, '0644', no, !!binary /w==]\nusers: [eve, {name: bob, ssh-authorized-keys: old}]"
    assert yaml.safe_load(merge(CONFIG | {key: text})[key]) == {
        "x": [0o644, "0644", False, b"\xff"],
        "users": ["eve", BOB | {"ssh_authorized_keys": ["old", KEY]}],
    }


@pytest.mark.parametrize(
    ("config", "message"),
    [
        *(({PREFIX + "a": value}, "Invalid SSH key") for value in (KEY, "bob:", "bob:secret", f"bob:{KEY}\n{KEY}")),
        ({PREFIX + "a?b": "none"}, "only letters"),
        (CONFIG | {USER_DATA: "#!/bin/sh", VENDOR_DATA: "#cloud-config-archive"}, "must be unset or a #cloud-config"),
    ],
)
def test_unusable_key_is_refused(config: dict[str, str], message: str) -> None:
    with pytest.raises(InvalidKey, match=message):
        validate_config(config)


@pytest.mark.parametrize("key", [USER_DATA, VENDOR_DATA])
@pytest.mark.parametrize(
    "text",
    [
        "## template: jinja\n#cloud-config\nusers: [eve]",
        "Content-Type: text/cloud-config\n\nusers: [eve]",
        "Content-Type: text/cloud-config\nContent-Transfer-Encoding: base64\n\ndXNlcnM6IFtldmVd",
        "#include\nhttps://example.org/data",
        "#cloud-config\nx: &all [eve]\nusers: *all",
    ],
    ids=["jinja", "mime", "base64", "include", "alias"],
)
def test_keys_are_refused_if_uneditable_data_may_define_users(key: str, text: str) -> None:
    validate_config({key: text})
    with pytest.raises(InvalidKey, match=f"{key} may define users"):
        validate_config(CONFIG | {key: text})
    with pytest.raises(DriverError, match=f"{key} may define users"):
        merge(CONFIG | {key: text})


@pytest.mark.parametrize(
    "text",
    ["users: {eve: true}", "<<: {users: [eve]}", "users:\n" + "- " * 90 + "a " * 20_000],
    ids=["mapping", "merge-key", "amplified"],
)
def test_obstacle_that_needs_parsing_is_refused_by_the_merge(text: str) -> None:
    with pytest.raises(DriverError, match="Put the SSH keys there"):
        merge(CONFIG | {USER_DATA: f"#cloud-config\n{text}"})


def test_user_data_takes_the_keys_if_it_disables_the_vendor_data() -> None:
    merged = merge(CONFIG | {USER_DATA: "#cloud-config\nvendor_data: {enabled: false}"})
    assert yaml.safe_load(merged[USER_DATA])["users"] == ["default", BOB]
