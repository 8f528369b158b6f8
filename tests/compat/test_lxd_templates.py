"""Images with many templates render the same files on LXD 5.0.2 and on lxd-node."""

from dataclasses import replace

import pytest

from scripts.lib.busybox import Entry, assemble, find_busybox, unified
from tests.harness import templates
from tests.harness.lxd import InteropPair

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["lxd", "lxd-node"])
@pytest.mark.parametrize("half", [0, 1])
def test_templates_render_the_recorded_output(neighbours: InteropPair, name: str, half: int) -> None:
    cases = dict(list(templates.CASES.items())[half::2])  # One start renders at most 64 templates.
    server = neighbours.servers[name]
    files = [Entry(f"templates/{number}.tpl", 0o644, text.encode()) for number, text in enumerate(cases)]
    metadata = (Entry("metadata.yaml", 0o644, templates.metadata(len(files))), Entry("templates"), *files)
    image = unified(replace(assemble(find_busybox()), metadata=metadata), compress=False)
    fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
    server.lxc("launch", fingerprint, "c1", *(f"-c={key}={value}" for key, value in templates.CONTEXT.config.items()))
    try:
        rendered = {
            text: server.request("GET", f"/1.0/containers/c1/files?path=/out/{number}")[2].decode()
            for number, text in enumerate(cases)
        }
    finally:
        server.lxc("delete", "--force", "c1")
    assert rendered == cases
