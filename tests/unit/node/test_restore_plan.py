"""What a restore does to a volume that stands where a saved one would go."""

from typing import Any

import pytest

from lxdnode.node.errors import NodeError
from lxdnode.node.offsite_backups.restore_plan import Existing, RestoreOptions, fate_of
from lxdnode.node.records.storage import Volume

SAME = {"is_same": True}
SERVING = {"others": ["b"]}
AWAY = {"elsewhere": "m2"}
REPLACE = {"replace": True}
KEEP = {"keep_volumes": True}
NAMED = {"overwrite_volumes": ["p/v"]}
ALONE = {"name": ""}


def outcome(existing: dict[str, Any] | None, options: dict[str, Any], has_data: bool) -> str:
    volume = None if existing is None else Existing(id="1", pool="p", record=Volume(name="v", member=1), **existing)
    try:
        return fate_of(volume, RestoreOptions("default", **{"name": "a"} | options), has_data=has_data)
    except NodeError as error:
        return str(error)


@pytest.mark.parametrize(
    ("existing", "options", "expected"),
    [
        (None, REPLACE, "create"),
        (SAME, {}, "exists. Use --replace"),
        (SERVING, {}, "exists and is used by b. Use --name"),
        (SAME, REPLACE, "overwrite"),
        ({"is_own": True}, REPLACE, "overwrite"),
        ({}, REPLACE, "is not the one in the backup"),
        ({}, REPLACE | NAMED, "overwrite"),
        (SERVING, REPLACE, "is now used by b. To overwrite it anyway, add --overwrite-volume p/v"),
        (SAME | SERVING | {"is_own": True}, REPLACE, "is now used by b"),
        (SERVING, REPLACE | NAMED, "overwrite"),
        (SAME | SERVING, REPLACE | ALONE, "overwrite"),
        (SERVING, REPLACE | ALONE, "is now used by b"),
        (SAME | AWAY, REPLACE | NAMED, "is on m2"),
        (SAME, REPLACE | KEEP, "attach"),
        (SAME | AWAY, KEEP, "is on m2"),
        (SAME | AWAY | {"is_shared": True}, KEEP, "attach"),
    ],
)
def test_saved_volume(existing: dict[str, Any] | None, options: dict[str, Any], expected: str) -> None:
    result = outcome(existing, options, True)
    assert result == expected or (" " in expected and expected in result)


@pytest.mark.parametrize(
    ("existing", "options", "expected"),
    [
        (None, {}, "create-empty"),
        (None, {"may_create_volumes": False}, "not authorized"),
        (SAME, REPLACE, "attach"),
        ({}, {}, "attach"),
        (SAME | SERVING, {}, "attach"),
        (SAME | SERVING, {"is_copy": True}, "exists and is used by b"),
        (SERVING, REPLACE | NAMED, "exists and is used by b"),
        (SERVING, KEEP, "attach"),
    ],
)
def test_volume_that_had_opted_out(existing: dict[str, Any] | None, options: dict[str, Any], expected: str) -> None:
    result = outcome(existing, options, False)
    assert result == expected or (" " in expected and expected in result)
