"""Parsing of untrusted YAML, without the features that allow unbounded expansion."""

import time

import pytest
import yaml

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.node.errors import Invalid
from lxdnode.node.exports import format as backup_format


def bomb(first: str) -> bytes:
    """Return a "billion laughs" document that expands to about 10^12 maps under the key `first`."""
    lines = ["a0: &a0 {x: y}"]
    lines += [f"a{n}: &a{n} {{p: *a{n - 1}, q: *a{n - 1}}}" for n in range(1, 40)]
    return "\n".join([*lines, f"{first}: *a39"]).encode()


def test_scalars_are_strings_including_quoted_asterisk() -> None:
    assert metadata.load_untrusted_yaml(b"a: 18.04\nb: '*'\nc: [x, ~]\n") == {"a": "18.04", "b": "*", "c": ["x", "~"]}


def test_aliases_are_rejected_in_all_untrusted_yaml() -> None:
    started = time.process_time()
    with pytest.raises(yaml.YAMLError, match="YAML aliases are not supported"):
        metadata.load_untrusted_yaml(bomb("x"))
    with pytest.raises(DriverError, match="^Could not parse metadata.yaml: YAML aliases are not supported"):
        metadata.decode(bomb("properties"))
    with pytest.raises(Invalid, match="^Could not parse the backup's backup.yaml: YAML aliases are not supported"):
        backup_format.read_backup_config(bomb("container"))
    assert time.process_time() - started < 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("before", ["", "a: b\n...\n"])
def test_tag_directives_are_rejected_before_expansion(encoding: str, before: str) -> None:
    """A long prefix is copied into every value, and many directives are compared pairwise while the GIL is held."""
    long = f"%TAG ! {'a' * 10_000}\n--- [{'!x a,' * 1000}]"
    many = "".join(f"%TAG !{number}! a\n" for number in range(20_000)) + "--- a"
    for text in (long, many):
        with pytest.raises(yaml.YAMLError, match="%TAG directives are not supported"):
            metadata.load_untrusted_yaml((before + text).encode(encoding))


def test_tag_directive_inside_string_is_allowed() -> None:
    assert metadata.load_untrusted_yaml(b"%YAML 1.1\n---\na: |\n  %TAG ! b\nc: !!str d\n") == {
        "a": "%TAG ! b\n",
        "c": "d",
    }
