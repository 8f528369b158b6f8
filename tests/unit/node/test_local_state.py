"""Local state files are written atomically."""

from pathlib import Path

import msgspec

from lxdnode.node.local_state import LocalState


class _Note(msgspec.Struct):
    text: str


def test_partial_file_is_removed_at_startup(tmp_path: Path) -> None:
    LocalState(tmp_path).put("kind", "whole", _Note("kept"))
    (tmp_path / "kind" / ".whole").write_bytes(b"half a no")
    notes = LocalState(tmp_path)
    assert [path.name for path in (tmp_path / "kind").iterdir()] == ["whole"]
    assert list(notes.all("kind", _Note)) == [("whole", _Note("kept"))]
