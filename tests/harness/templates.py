"""Templates with the output of LXD 5.0.2, and the container for which that output was recorded."""

import os
from pathlib import Path

import yaml

from lxdnode.drivers.images.metadata import Context

CASES: dict[str, str] = {
    case["template"]: case["output"] for case in yaml.safe_load(Path(__file__).with_suffix(".yaml").read_bytes())
}
CONTEXT = Context(
    container={
        "name": "c1",
        "type": "container",
        "architecture": os.uname().machine,
        "privileged": "false",
        "ephemeral": "false",
    },
    config={"user.text": "one\ntwo\n\n\nthree\n", "cloud-init.user-data": "#cloud-config\n"},
    devices={"root": {"type": "disk", "path": "/", "pool": "default"}},
)


def metadata(count: int) -> bytes:
    """Return a metadata.yaml that renders `count` templates `N.tpl` to `/out/N` when a container is created."""
    entries = {
        f"/out/{number}": {"when": ["create"], "template": f"{number}.tpl", "properties": {"word": "w"}}
        for number in range(count)
    }
    return yaml.safe_dump({"architecture": os.uname().machine, "creation_date": 1, "templates": entries}).encode()
