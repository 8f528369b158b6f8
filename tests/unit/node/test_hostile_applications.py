"""The settings of an application cannot exhaust the daemon, or misuse a stored login."""

import tracemalloc
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.files import Attributes, Root
from lxdnode.drivers.oci import invocation, process, runtime_files
from lxdnode.drivers.oci.reference import Reference
from lxdnode.node.application_updates import unsaved_data
from lxdnode.node.auth import attachments
from lxdnode.node.errors import Forbidden
from lxdnode.node.exports.import_policy import privileged_settings
from lxdnode.node.images.registries import login_for
from lxdnode.node.records.images import Registry, Remote
from tests.harness.certificates import authority


def test_deep_directory_needs_no_quadratic_memory(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    tracemalloc.start()
    try:
        with Root(tmp_path, ()) as root, pytest.raises(NotADirectoryError):
            runtime_files.create_directory(root, "/file" + f"/{'a' * 100}" * 1000, Attributes())
        assert tracemalloc.get_traced_memory()[1] < 20 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("name", "directory", "path"),
    [("a" * 5000, "/", ""), ("a", "/a" * 5000, ""), ("a", "/", ":" * 5000)],
    ids=["name", "directory", "path"],
)
def test_search_for_the_program_is_bounded(tmp_path: Path, name: str, directory: str, path: str) -> None:
    config = {"oci.entrypoint": name, "oci.cwd": directory}
    with Root(tmp_path, ()) as root, pytest.raises(InvalidSetting, match="at most"):
        process.encode(root, config, invocation.User(0, 0, [], "/"), {"PATH": path})


def test_directory_with_many_names_is_searched_once(tmp_path: Path) -> None:
    (tmp_path / "data/a/b").mkdir(parents=True)
    volumes = ["/data" + "/." * count for count in range(20)] + ["/data/a"]
    with Root(tmp_path, ()) as root:
        spy = Mock(wraps=root)
        assert not unsaved_data.first_unsaved(spy, volumes, {})
    assert spy.list.call_count == 3


def test_tenants_authority_does_not_get_the_stored_password() -> None:
    stored = Registry(username="alice", secret="password", certificate=authority().certificate)
    view = Mock(get=Mock(return_value=stored))
    for certificate, secret in (("", "password"), (stored.certificate, "password"), (authority().certificate, "")):
        source = Remote.in_registry(Reference.parse("app"), "shop", certificate, restricted=True)
        assert login_for(view, source, "").secret == secret


def test_untrusted_backup_cannot_schedule_pulls() -> None:
    assert privileged_settings({"updates.schedule": "@daily"}, {}, set()) == ["updates.schedule"]
    assert privileged_settings({"updates.schedule": "@never"}, {}, set()) == []


@pytest.mark.parametrize("readonly", ["true", "false"])
def test_filling_a_read_only_volume_takes_permission(monkeypatch: pytest.MonkeyPatch, readonly: str) -> None:
    monkeypatch.setattr(attachments, "_allows", lambda *_arguments: False)
    monkeypatch.setattr(attachments, "effective_project", lambda *_arguments: "shop")
    disk = {"type": "disk", "pool": "default", "source": "data", "path": "/data", "readonly": readonly}
    old = Mock(project="shop", devices={"data": disk | {"initial.copy": "false"}})
    with pytest.raises(Forbidden) if readonly == "true" else nullcontext():
        attachments._check_volumes(Mock(), old, Mock(project="shop", devices={"data": disk}))
