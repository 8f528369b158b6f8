"""The values of secret keys reach neither viewers nor error messages."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from lxdnode.api import config_secrets
from lxdnode.drivers.config import HIDDEN, InvalidKey, Key, Table, integer
from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci import invocation, process
from lxdnode.node.errors import CommandRefused, Invalid
from lxdnode.node.healthchecks import probes
from lxdnode.node.notifications.channels import KEYS
from lxdnode.node.records.healthcheck_keys import check_of
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, validate_config
from lxdnode.node.settings import db as setting_db
from lxdnode.node.settings.keys import SERVER_KEYS

MARKER = "MARKER"
VALUES = (MARKER, f"'{MARKER}", f"{MARKER}\0", f"a\n{MARKER}\n", f"http://[{MARKER}", MARKER * 10_000)
TABLES = (INSTANCE_KEYS, SERVER_KEYS, *KEYS.values(), Table("", [Key("pin", integer, secret=True)]))


def test_viewers_get_only_keys_that_are_known_not_to_be_secret() -> None:
    secret = """
        environment.A oci.entrypoint healthcheck.command backups.test.command cloud-init.ssh-keys.a cloud-init.user-data
        cloud-init.vendor-data cloud-init.network-config user.user-data user.vendor-data user.network-config
        user.meta-data oci.command systemd.credential.imported
    """.split()
    visible = dict.fromkeys(("user.note", "backups.test.timeout", "image.os", "volatile.eth0.hwaddr"), "1")
    assert config_secrets.hide(dict.fromkeys(secret, MARKER) | visible) == dict.fromkeys(secret, HIDDEN) | visible


@pytest.mark.parametrize("table", TABLES)
def test_no_validator_quotes_a_secret(table: Table) -> None:
    errors = []
    for name in (key.name.replace("*", "a") for key in table if key.secret):
        for value in VALUES:
            try:
                table.check(name, value)
            except InvalidKey as error:
                errors.append(str(error))
    assert errors
    assert MARKER not in str(errors)


def test_refused_setting_is_not_quoted() -> None:
    with pytest.raises((Invalid, InvalidKey), match=r"cannot set 'maas.api.key' to '\(hidden\)'"):
        setting_db.change(MagicMock(), 1, {"maas.api.key": MARKER}, "", replace=False)


@pytest.mark.parametrize(
    "config", [{"environment.A": f"{MARKER}\0"}, {f"environment.A={MARKER}": "b"}, {"environment.=": MARKER}]
)
def test_impossible_variable_is_refused_without_its_value(config: dict[str, str]) -> None:
    with pytest.raises(InvalidKey, match='Invalid key "environment') as refusal:
        validate_config(config)
    assert MARKER not in str(refusal.value)


@pytest.mark.parametrize("key", ["oci.entrypoint", "oci.command"])
def test_missing_program_of_the_entry_point_is_not_quoted(key: str) -> None:
    root = MagicMock()
    root.open_path.side_effect = FileNotFoundError
    with pytest.raises(InvalidSetting, match=f"no executable file for the first word of {key}"):
        process.encode(root, {key: f"PASSWORD={MARKER} app"}, invocation.User(0, 0, [0], "/"), {})


async def test_guest_that_refuses_a_health_check_is_quoted_only_as_output(monkeypatch: pytest.MonkeyPatch) -> None:
    session = MagicMock(run_and_capture=AsyncMock(side_effect=CommandRefused(f"fork/exec {MARKER}: denied")))
    monkeypatch.setattr(probes, "ExecSession", lambda *_arguments: session)
    check = check_of({"healthcheck.command": MARKER})
    assert check is not None
    failure = await probes.probe(MagicMock(), MagicMock(), MagicMock(), check)
    assert failure == probes.Failure("The command could not be run", f"fork/exec {MARKER}: denied")
