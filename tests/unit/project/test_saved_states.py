"""The archives in tests/saved_states: which tables they cover, and whether their records and files still decode."""

import base64
import importlib
import json
import pkgutil
import tarfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from lxdnode.drivers.oci.network import Interfaces
from lxdnode.node import records
from lxdnode.node.instances.driver.attached_devices import load_attached_devices
from lxdnode.node.instances.driver.handle import AppliedConfig
from lxdnode.node.instances.driver.instance import MainProcess
from lxdnode.node.instances.lxc.handle import ContainerPaths
from lxdnode.node.offsite_backups import manifest
from lxdnode.node.store import tables
from lxdnode.node.version import VERSION
from lxdnode.raft import recovery
from lxdnode.raft.fsm.state import State
from tests.harness.offsite import restic
from tests.harness.saved_states import (
    EXPORT_INDEXES,
    RUNNING,
    SAVED_STATES,
    SUFFIX,
    VERSIONS,
    differences,
    read_export_indexes,
)

NOT_SAVED = {
    "only while work is unfinished": {
        "backup-jobs",
        "backup-recovery",
        "divergences",
        "handovers",
        "held-allocations",
        "move-copies",
        "network_port_backlog",
        "takeovers",
    },
    "needs a schedule, which would become due": {"backup-waits"},
    "needs an instance that runs, has crashed or was updated": {
        "instance_failures",
        "instance_health",
        "instance_updates",
    },
    "needs a certificate authority": {"acme-accounts", "acme-certificates"},
    "needs a fan network": {"fan_leases"},
    "needs a dynamic address on an overlay": {"network_port_cursors"},
    "needs a member that runs virtual machines": {"vm-features"},
}
"""The tables of which no archive has a record, by the reason. No test notices a change of their formats."""


def all_tables() -> dict[str, tables.Table[Any]]:
    found = pkgutil.iter_modules(records.__path__, f"{records.__name__}.")
    modules = [tables, *(importlib.import_module(module.name) for module in found)]
    values = [value for module in modules for value in vars(module).values()]
    return {value.name: value for value in values if isinstance(value, tables.Table)}


def unpack(version: str, directory: Path) -> Path:
    """Write the files of an archive that these tests read into `directory`, without their owners and modes."""
    wanted = ("./m1/raft/", "./m1/backups/", "./vault/", f"./{RUNNING}/", f"./{EXPORT_INDEXES}")
    with tarfile.open(SAVED_STATES / f"{version}{SUFFIX}") as archive:
        for member in archive:
            if member.name.startswith(wanted) and (file := archive.extractfile(member)):
                (directory / member.name).parent.mkdir(parents=True, exist_ok=True)
                (directory / member.name).write_bytes(file.read())
    return directory


def lost_fields(saved: bytes, decoded: object, name: str) -> list[str]:
    """Describe each value of a saved JSON document that is missing or different after encoding `decoded` again."""
    return list(differences(json.loads(saved), json.loads(msgspec.json.encode(decoded, enc_hook=str)), name))


@pytest.fixture(scope="module")
def archives(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    return {version: unpack(version, tmp_path_factory.mktemp("archive")) for version in VERSIONS}


@pytest.fixture(scope="module")
def databases(archives: dict[str, Path]) -> dict[str, State]:
    return {version: recovery.read(root / "m1/raft").state for version, root in archives.items()}


def test_current_version_has_an_archive() -> None:
    assert VERSION in VERSIONS, "run scripts/save-state"


def test_tables_without_saved_records_are_listed(databases: dict[str, State]) -> None:
    lacking = {name for name in all_tables() if not any(state.groups(name) for state in databases.values())}
    assert lacking == set().union(*NOT_SAVED.values()), "add records in tests/saved_states/generate.py, or a reason"


@pytest.mark.parametrize("version", VERSIONS)
def test_every_saved_field_is_still_read(databases: dict[str, State], version: str) -> None:
    """Decoding ignores unknown fields, so a renamed field would silently get its default."""
    state = databases[version]
    known = all_tables()
    assert set(state.tables) - set(known) == set()
    lost: list[str] = []
    for table in state.tables:
        for group in state.groups(table):
            for name, stored in state.group(table, group).items():
                record = known[table].decode(state, group, name, stored)
                rewritten = msgspec.msgpack.decode(known[table].encode(record))
                lost += differences(msgspec.msgpack.decode(stored.value), rewritten, f"{table}/{group}/{name}")
    assert lost == []


@pytest.mark.parametrize("version", VERSIONS)
def test_every_field_of_an_offsite_backup_is_still_read(archives: dict[str, Path], version: str) -> None:
    vault = archives[version] / "vault"
    snapshots = json.loads(restic(vault, "--no-lock", "snapshots", "--json", "--tag=part=manifest"))
    assert snapshots
    for snapshot in snapshots:
        text = restic(vault, "--no-lock", "dump", snapshot["id"], f"/{manifest.FILE}")
        assert lost_fields(text, msgspec.json.decode(text, type=manifest.Manifest), "manifest") == []
        tags = dict(tag.split("=", 1) for tag in snapshot["tags"] if "=" in tag)
        entry = base64.urlsafe_b64decode(tags["entry"])
        assert lost_fields(entry, msgspec.json.decode(entry, type=manifest.ListedBackup), "entry") == []


@pytest.mark.parametrize("version", VERSIONS)
def test_exports_are_read_as_the_release_read_them(archives: dict[str, Path], version: str) -> None:
    """An export also has fields that only LXD reads, so a comparison with the export itself would report those."""
    saved = json.loads((archives[version] / EXPORT_INDEXES).read_text())
    assert len(saved) >= 2, "the exports of an instance and of a volume"
    assert list(differences(saved, read_export_indexes(archives[version]), "exports")) == []


@pytest.mark.parametrize("version", VERSIONS)
def test_every_field_of_a_running_container_is_still_read(archives: dict[str, Path], version: str) -> None:
    """Instances keep running during an upgrade, and the new daemon reattaches to them with these files."""
    web = ContainerPaths(archives[version] / RUNNING, "web")
    app = ContainerPaths(archives[version] / RUNNING, "app")
    decoded = {
        web.applied: msgspec.json.decode(web.applied.read_bytes(), type=AppliedConfig),
        web.attached_devices: load_attached_devices(web.attached_devices),
        app.attached_devices: load_attached_devices(app.attached_devices),
        app.interfaces: msgspec.json.decode(app.interfaces.read_bytes(), type=Interfaces),
        app.main_process: msgspec.json.decode(app.main_process.read_bytes(), type=MainProcess),
    }
    for file, value in decoded.items():
        assert lost_fields(file.read_bytes(), value, file.name) == []


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ('{"a": [{"b": 1, "new": 2}], "new": 3}', []),
        ('{"a": [{"b": 2}]}', ["x.a[0].b was 1, and is 2"]),
        ('{"a": [{"c": 1}]}', ["x.a[0].b is missing"]),
        ('{"a": []}', ["x.a was [{'b': 1}], and is []"]),
    ],
)
def test_only_new_fields_are_no_difference(current: str, expected: list[str]) -> None:
    assert list(differences({"a": [{"b": 1}]}, json.loads(current), "x")) == expected
