"""The definition of an instance's health check, and the search for data that an update would discard."""

import json
from pathlib import Path

import pytest

from lxdnode.drivers.config import InvalidKey
from lxdnode.drivers.linux.files import Root
from lxdnode.node.application_updates.unsaved_data import first_unsaved
from lxdnode.node.records.healthcheck_keys import Check, check_of
from lxdnode.node.records.instance_keys import validate_config


def image_with(**healthcheck: object) -> dict[str, str]:
    return {"image.type": "oci", "image.oci.config": json.dumps({"Healthcheck": healthcheck})}


def test_numbers_of_an_image_are_bounded_and_keys_override_them() -> None:
    config = image_with(Test=["CMD", "a", "b c"], Interval=1, Timeout=2**62, Retries=-1, StartPeriod=10**10)
    assert check_of(config | {"healthcheck.start_period": "0"}) == Check(
        command=("a", "b c"), tcp=0, http="", failure_count=3, interval=5, start_period=0, timeout=3600
    )
    assert check_of(config | {"healthcheck": "false"}) is None


@pytest.mark.parametrize("test", [None, [], ["NONE"], ["CMD"], ["CMD-SHELL"], 7])
def test_image_without_a_command_has_no_check(test: object) -> None:
    assert check_of(image_with(Test=test)) is None


@pytest.mark.parametrize(
    ("key", "value"), [("command", "'a"), ("command", " "), ("http", "/a"), ("http", "80/a\r\nb"), ("http", "0/")]
)
def test_invalid_probe_is_refused(key: str, value: str) -> None:
    with pytest.raises(InvalidKey):
        validate_config({f"healthcheck.{key}": value})
    assert check_of({f"healthcheck.{key}": value}) is None


@pytest.mark.parametrize(
    ("volume", "disk", "is_unsaved"),
    [
        ("/srv/data", {"path": "/"}, True),
        ("/link", {"path": "/srv/data/empty"}, True),
        ("/srv/data", {"path": "/srv/data", "required": "false"}, True),
        ("/srv/data", {"path": "/srv"}, False),
        ("/srv/data", {"path": "/srv/data/full/"}, False),
        ("/srv/data", {"path": "link"}, False),
        ("/link", {"path": "/srv/data"}, False),
        ("/../../../../../../etc", {"path": "/"}, False),
    ],
)
def test_files_outside_disks_are_unsaved(tmp_path: Path, volume: str, disk: dict[str, str], is_unsaved: bool) -> None:
    for name in ("empty", "full"):
        (tmp_path / "srv/data" / name).mkdir(parents=True)
    (tmp_path / "srv/data/full/file").touch()
    (tmp_path / "link").symlink_to("/srv/data")
    with Root(tmp_path, ()) as root:
        assert bool(first_unsaved(root, [volume], {"disk": {"type": "disk", **disk}})) == is_unsaved


def test_covered_symlink_does_not_make_files_look_saved(tmp_path: Path) -> None:
    for name in ("app", "data"):
        (tmp_path / name).mkdir()
    (tmp_path / "data/file").touch()
    (tmp_path / "app/link").symlink_to("/data")
    with Root(tmp_path, ()) as root:
        assert first_unsaved(root, ["/data"], {path: {"type": "disk", "path": path} for path in ("/app", "/app/link")})
