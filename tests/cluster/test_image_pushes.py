"""What the server that sends an image with a token can do to that image."""

import hashlib
import json
from pathlib import Path

import pytest

from scripts import busybox
from tests.cluster.test_images import guest
from tests.harness.daemons import Daemon
from tests.harness.images import CONTAINERS, IMAGES

pytestmark = pytest.mark.slow


def test_no_sender_spoils_an_image_by_where_it_cuts_it(server: Daemon, tmp_path: Path) -> None:
    """A fingerprint does not say where the first half ends, and who asks another server for it gets what is here."""
    first, second = busybox.split(busybox.assemble(busybox.find_busybox()))
    fingerprint = hashlib.sha256(first + second).hexdigest()
    for name, content in {"metadata": first, "rootfs": second, "both": first + second}.items():
        (tmp_path / name).write_bytes(content)

    def push(*body: str) -> str:
        token = server.request("POST", IMAGES, {"source": {"mode": "push", "fingerprint": fingerprint}})[2]
        secret = json.loads(token)["metadata"]["metadata"]["secret"]
        headers = ("-H", f"X-LXD-secret: {secret}", "-H", f"X-LXD-fingerprint: {fingerprint}")
        operation = json.loads(guest(server, IMAGES, *headers, *body)[1])["operation"]
        return str(json.loads(guest(server, f"{operation}/wait?secret={secret}")[1])["metadata"]["err"])

    assert push("--data-binary", f"@{tmp_path}/both") == "Image is missing a rootfs"
    assert push("-F", f"metadata=@{tmp_path}/metadata", "-F", f"rootfs=@{tmp_path}/rootfs") == ""
    server.post(CONTAINERS, {"name": "pushed", "source": {"type": "image", "fingerprint": fingerprint}})


def test_halves_are_looked_at_when_no_fingerprint_is_named(server: Daemon, tmp_path: Path) -> None:
    """Who imports files of a stranger compares the fingerprint afterwards, and finds the honest one."""
    first = busybox.archive(busybox.assemble(busybox.find_busybox()).metadata)
    second = busybox.archive([busybox.Entry("lost"), busybox.Entry("kept")])
    (tmp_path / "metadata").write_bytes(first + second[:512])
    (tmp_path / "rootfs").write_bytes(second[512:])
    done = server.lxc("image", "import", f"{tmp_path}/metadata", f"{tmp_path}/rootfs", check=False)
    assert b"not whole" in done.stderr
