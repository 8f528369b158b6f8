"""Which local edits reach the copy of a writable bind mount."""

import os
from collections.abc import Mapping
from pathlib import Path

import pytest

from lxdnode.node.cli.compose import edits, local_files
from lxdnode.node.cli.compose.edits import Choice, Comparison, FileState
from lxdnode.node.cli.compose.local_files import Content, LocalFiles


def tree(text: str, origin: str = "here") -> dict[str, FileState]:
    """Parse words such as `a/b=CONTENT`, `a=CONTENT:UID:MODE`, `a=@TARGET` and `a/`. A lone `-` is no tree at all."""
    directory = FileState("directory", origin=origin)
    found = {} if text == "-" else {"": directory}
    for word in text.removeprefix("-").split():
        path, _, value = word.partition("=")
        names = path.split("/")
        found |= {"/".join(names[:count]): directory for count in range(len(names))}
        content, uid, mode = (value if ":" in value else f"{value}:0:644").split(":")
        if value:
            kind = "symlink" if content.startswith("@") else "file"
            found[path] = FileState(kind, content, 1, int(uid), 0, int(mode, 8), origin=origin)
    return found


def compare(
    record: Mapping[str, FileState], local: str, volume: str, choices: Mapping[str, Choice], origin: str = "here"
) -> Comparison:
    present = tree(volume)

    def observe(path: str, _size: int, with_names: bool) -> FileState | None:
        names = tuple(other.rpartition("/")[2] for other in present if other and other.rpartition("/")[0] == path)
        return present[path]._replace(names=names if with_names else ()) if path in present else None

    return edits.compare(record, tree(local, origin), origin, observe, choices)


def outcome(comparison: Comparison) -> str:
    """Return `!PATH` for conflicts. Otherwise `+PATH` and `-PATH` for edits, and `?PATH` for what is withheld."""
    if comparison.conflicts:
        return " ".join(f"!{path}" for path in comparison.conflicts)
    words = [f"{'+' if edit.wanted else '-'}{edit.path}" for edit in comparison.edits]
    return " ".join(words + [f"?{path}" for path in comparison.withheld])


@pytest.mark.parametrize(
    ("copied", "local", "volume", "expected"),
    [
        ("a=1 b=1", "a=1 b=1", "a=2 c=1", ""),
        ("a=1 b=1", "a=2 b=1", "a=1 b=2", "+a"),
        ("a=1", "a=2", "a=3", "!a"),
        ("a=1", "a=2", "", "!a"),
        ("a=1", "a=2", "a=@b", "!a"),
        ("=1", "=2", "=1", "+"),
        ("", "=1", "", "- +"),
        ("a=1", "a=1:0:755", "a=1", "+a"),
        ("a=1", "a=1:5:644", "a=1", "+a"),
        ("a=1", "a=1:5:644", "a=2", "!a"),
        ("a=1", "a=1:0:755", "a=1:0:600", "!a"),
        ("a=@1", "a=@2", "a=@1", "+a"),
        ("", "d/a=1", "", "+d +d/a"),
        ("", "a=1", "a=2", "!a"),
        ("d/a=1", "d/a=1 d/b=1", "", "+d +d/b"),
        ("d/a=1", "d/a=1 d/b=1", "d=@/etc", "!d"),
        ("a=1", "a/b=1", "a=1", "-a +a +a/b"),
        ("a/b=1", "a=1", "a/b=1", "-a/b -a +a"),
        ("a/b=1", "a=1", "a/b=1 a/c=1", "!a"),
        ("a=1 b=1", "b=1", "a=1 b=1 c=1", "-a"),
        ("a=1 b=1", "b=1", "a=2 b=1", "!a"),
        ("b=1 d/a=1", "b=1", "b=1 d/a=1", "-d/a -d"),
        ("b=1 d/a=1", "b=1", "b=1 d=@/etc", "!d"),
        # An interrupted `up` has applied a part.
        ("a=1 b=1 c=1", "a=2 b=2 d=1", "a=2 b=1 d=1", "+b"),
        ("a=1", "a/b=1", "", "+a +a/b"),
        # A database is never deleted in part.
        ("b=1 db/x=1 db/y/z=1", "b=1", "b=1 db/x=1 db/y/z=2", "!db"),
        ("b=1 db/x=1 db/y=1", "b=1 db/.gitkeep=1", "b=1 db/x=1 db/y=2", "!db"),
        ("b=1 db/x=1", "b=1", "b=1 db/x=1 db/new=1", "!db"),
        ("x=1", "-", "x=1", "? ?x"),
        ("x=1", "", "x=1", "?x"),
        ("x=1 .gitkeep=1", ".gitkeep=1", "x=1 .gitkeep=1", "?x"),
    ],
)
def test_local_edit_is_applied_unless_a_service_has_changed_the_file(
    copied: str, local: str, volume: str, expected: str
) -> None:
    assert outcome(compare(tree(copied), local, volume, {})) == expected


@pytest.mark.parametrize(
    ("local", "expected"),
    [("a=1", "?b"), ("a=2 b=1", "+a"), ("a=1:5:664 b=1", ""), ("a=1:5:775 b=1", "+a")],
)
def test_another_checkout_deletes_nothing_and_keeps_the_owners(local: str, expected: str) -> None:
    comparison = compare(tree("a=1 b=1"), local, "a=1 b=1", {}, "there")
    assert outcome(comparison) == expected
    assert all(edit.wanted and edit.wanted.uid == 0 for edit in comparison.edits)


def test_another_checkout_can_delete_only_the_files_that_it_has_had() -> None:
    volume = "a=1 b=1 d/x=1 d/y=1"
    record = compare(tree(volume), "a=1 b=1 d/x=1", volume, {}, "there").record
    assert outcome(compare(record, "a=1 d/x=1", volume, {}, "there")) == "-b ?d/y"
    assert outcome(compare(record, "a=1 b=1", volume, {}, "there")) == "!d"


def test_new_content_keeps_the_owner_that_the_service_has_set() -> None:
    [edit] = compare(tree("a=1"), "a=2", "a=1:999:600", {}).edits
    assert edit.wanted == tree("a=2:999:600")["a"]


@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        ({"a": "keep"}, "!d"),
        ({"": "keep"}, ""),
        ({"a": "overwrite", "d": "keep"}, "+a +b"),
        ({"": "overwrite"}, "-e -d/y -d/x -d +a +b +c"),
        ({"": "overwrite", "c": "keep", "d/y": "keep"}, "-e -d/x +a +b"),
    ],
)
def test_choice_resolves_a_conflict_for_good(choices: dict[str, Choice], expected: str) -> None:
    comparison = compare(tree("a=1 b=1 c=1 d/x=1"), "a=2 b=2 c=1", "a=3 b=1 c=3 d/x=1 d/y=1 e=1", choices)
    assert outcome(comparison) == expected
    assert edits.decode(edits.encode(comparison.record)) == tree("a=2 b=2 c=1")


def test_overwritten_directory_equals_the_local_one_even_without_an_edit() -> None:
    local = "db/a=1 db/b=1 db/c/d=1 other=1"
    comparison = compare(tree(local), local, "db/a=2 db/c/d=1 db/c/new/x=1 other=2 log=1", {"db": "overwrite"})
    assert outcome(comparison) == "-db/c/new/x -db/c/new +db/a +db/b"


def test_scan_reads_only_files_that_have_changed(tmp_path: Path) -> None:
    for name in ("same", "edited"):
        (tmp_path / name).write_text("1")
    content = Content(str(tmp_path), origin="here")
    record = {path: entry._replace(content="recorded") for path, entry in local_files.scan(content, {}).items()}
    os.utime(tmp_path / "edited", (1, 1))
    found = local_files.scan(content, record)
    assert (found["same"].content, len(found["edited"].content)) == ("recorded", 64)


def test_new_checkout_at_the_same_path_is_another_one(tmp_path: Path) -> None:
    identities = []
    for _checkout in range(2):
        (tmp_path / "shop").mkdir()
        identities.append(LocalFiles().identity(f"{tmp_path}/shop"))
        (tmp_path / "shop").rmdir()
    assert identities[0] != identities[1]
