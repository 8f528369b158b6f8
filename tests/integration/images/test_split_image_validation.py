"""A sender cannot corrupt a split image by moving the boundary between its parts."""

import hashlib
import json
from pathlib import Path

import pytest

from scripts.lib import busybox
from tests.harness.daemons import Daemon
from tests.harness.images import CONTAINERS, IMAGES
from tests.harness.tls_clients import untrusted_request

pytestmark = pytest.mark.release


def test_pushed_image_with_wrong_boundary_is_rejected(server: Daemon, tmp_path: Path) -> None:
    """The fingerprint does not cover the boundary between metadata and rootfs, and the cache is shared."""
    first, second = busybox.split(busybox.assemble(busybox.find_busybox()))
    fingerprint = hashlib.sha256(first + second).hexdigest()
    for name, content in {"metadata": first, "rootfs": second, "both": first + second}.items():
        (tmp_path / name).write_bytes(content)

    def push(*body: str) -> str:
        token = server.request("POST", IMAGES, {"source": {"mode": "push", "fingerprint": fingerprint}})[2]
        secret = json.loads(token)["metadata"]["metadata"]["secret"]
        headers = ("-H", f"X-LXD-secret: {secret}", "-H", f"X-LXD-fingerprint: {fingerprint}")
        operation = json.loads(untrusted_request(server, IMAGES, *headers, *body)[1])["operation"]
        return str(json.loads(untrusted_request(server, f"{operation}/wait?secret={secret}")[1])["metadata"]["err"])

    assert push("--data-binary", f"@{tmp_path}/both") == "Image is missing a rootfs"
    assert push("-F", f"metadata=@{tmp_path}/metadata", "-F", f"rootfs=@{tmp_path}/rootfs") == ""
    server.post(CONTAINERS, {"name": "pushed", "source": {"type": "image", "fingerprint": fingerprint}})


def test_split_image_is_validated_without_expected_fingerprint(server: Daemon, tmp_path: Path) -> None:
    """Comparing the fingerprint after the import would not reveal the tampering."""
    first = busybox.archive(busybox.assemble(busybox.find_busybox()).metadata)
    second = busybox.archive([busybox.Entry("lost"), busybox.Entry("kept")])
    (tmp_path / "metadata").write_bytes(first + second[:512])
    (tmp_path / "rootfs").write_bytes(second[512:])
    done = server.lxc("image", "import", f"{tmp_path}/metadata", f"{tmp_path}/rootfs", check=False)
    assert b"split image is incomplete" in done.stderr
