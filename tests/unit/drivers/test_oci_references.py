"""References to OCI images."""

import pytest

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.oci.reference import Reference

DIGEST = f"sha256:{'0' * 64}"


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("nginx:1.27", "docker.io/library/nginx:1.27"),
        ("index.docker.io/nginx", "docker.io/library/nginx:latest"),
        ("owner/my-app", "docker.io/owner/my-app:latest"),
        ("localhost/app", "localhost/app:latest"),
        (f"images:5000/a/b/c@{DIGEST}", f"images:5000/a/b/c@{DIGEST}"),
        (f"GHCR.io/app:V1@{DIGEST}", f"ghcr.io/app:V1@{DIGEST}"),
    ],
)
def test_reference_gets_dockers_defaults(text: str, canonical: str) -> None:
    assert str(Reference.parse(text)) == str(Reference.parse(canonical)) == canonical


@pytest.mark.parametrize(
    "text",
    ["", "Nginx", "--help", "a/../b", "app@sha256:0", "app:", "a.b:70000/c", "me:hunter2@a.b/c", "a" * 499 + "!"],
)
def test_malformed_reference_is_refused_without_quoting_it(text: str) -> None:
    with pytest.raises(InvalidSetting) as raised:
        Reference.parse(text)
    assert "hunter2" not in str(raised.value)
