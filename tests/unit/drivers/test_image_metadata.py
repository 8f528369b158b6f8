"""Parsing and validation of an image's metadata.yaml."""

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.metadata import Template, parse

_GOOD = """\
architecture: amd64
creation_date: 1700000000
properties:
  release: 18.04
  version: 010
templates:
  /etc/hostname:
    when: [create, copy]
    create_only: true
    template: hostname.tpl
    properties:
"""


def test_property_scalars_are_kept_as_strings() -> None:
    metadata = parse(_GOOD.encode())
    assert metadata.properties == {"release": "18.04", "version": "010"}
    assert metadata.architecture == "x86_64"
    assert metadata.expiry_date == 0
    assert metadata.templates == {
        "/etc/hostname": Template(when=["create", "copy"], create_only=True, template="hostname.tpl")
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("architecture: x86_64", "Missing creation date."),
        ("architecture: x86_64\ncreation_date: 0", "Missing creation date."),
        ("architecture: vax\ncreation_date: 1", "Architecture isn't supported: vax"),
        (f"architecture: x86_64\ncreation_date: {10**30}", "A date in metadata.yaml is out of range"),
        ("creation_date: 1", "Architecture isn't supported: "),
        ("- a list", "Could not parse metadata.yaml: "),
        ("architecture: [", "Could not parse metadata.yaml: "),
        ("architecture: x86_64\ncreation_date: soon", "Could not parse metadata.yaml: "),
        ("", "Architecture isn't supported: "),
        ("a: &a [*a]", "Could not parse metadata.yaml: |Architecture"),
    ],
)
def test_invalid_metadata_gives_lxd_error(text: str, message: str) -> None:
    with pytest.raises(DriverError, match=message):
        parse(text.encode())


@pytest.mark.parametrize("depth", [101, 49_000])
def test_deeply_nested_yaml_is_rejected(depth: int) -> None:
    """A depth of 101 exceeds lxd-node's own limit, regardless of libyaml's."""
    with pytest.raises(DriverError, match="nesting depth"):
        parse(b"- " * depth + b"a")
