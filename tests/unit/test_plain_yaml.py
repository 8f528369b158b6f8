"""YAML of strangers: what is taken, and what would never end."""

import time

import pytest
import yaml

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.node.containers.backups import format as backup_format
from lxdnode.node.errors import Invalid


def bomb(first: str) -> bytes:
    """Forty lines that stand for a million million maps, under the key `first`."""
    lines = ["a0: &a0 {x: y}"]
    lines += [f"a{n}: &a{n} {{p: *a{n - 1}, q: *a{n - 1}}}" for n in range(1, 40)]
    return "\n".join([*lines, f"{first}: *a39"]).encode()


def test_scalars_are_text_and_a_star_is_one_too() -> None:
    assert metadata.load_plain(b"a: 18.04\nb: '*'\nc: [x, ~]\n") == {"a": "18.04", "b": "*", "c": ["x", "~"]}


def test_aliases_are_refused_wherever_strangers_send_yaml() -> None:
    started = time.monotonic()
    with pytest.raises(yaml.YAMLError, match="aliases are not taken"):
        metadata.load_plain(bomb("x"))
    with pytest.raises(DriverError, match="^Could not parse metadata.yaml: aliases are not taken"):
        metadata.decode(bomb("properties"))
    with pytest.raises(Invalid, match="^Could not parse the backup's backup.yaml: aliases are not taken"):
        backup_format.read_description(bomb("container"))
    assert time.monotonic() - started < 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("before", ["", "a: b\n...\n"])
def test_directives_for_tags_are_refused_before_they_are_followed(encoding: str, before: str) -> None:
    """Each value gets a copy of the long one: a megabyte can stand for gigabytes. Many are compared with each other,
    while no other thread runs."""
    long = f"%TAG ! {'a' * 10_000}\n--- [{'!x a,' * 1000}]"
    many = "".join(f"%TAG !{number}! a\n" for number in range(20_000)) + "--- a"
    for text in (long, many):
        with pytest.raises(yaml.YAMLError, match="%TAG is not taken"):
            metadata.load_plain((before + text).encode(encoding))


def test_a_text_may_speak_of_such_a_directive() -> None:
    assert metadata.load_plain(b"%YAML 1.1\n---\na: |\n  %TAG ! b\nc: !!str d\n") == {"a": "%TAG ! b\n", "c": "d"}
