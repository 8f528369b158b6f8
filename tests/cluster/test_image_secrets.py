"""Download secrets of private images in a cluster, which only the issuing member knows."""

import json

import pytest

from tests.cluster.test_images import IMAGES, guest
from tests.harness.daemons import Cluster

pytestmark = pytest.mark.slow


def test_secret_works_on_member_without_image_files(cluster: Cluster, cluster_fingerprint: str, image: bytes) -> None:
    url, member = f"{IMAGES}/{cluster_fingerprint}", cluster[2]
    secret = json.loads(member.request("POST", f"{url}/secret")[2])["metadata"]["metadata"]["secret"]
    assert guest(member, f"{url}/export?secret={'0' * 64}")[0] == 404
    assert guest(member, f"{url}/export?secret={secret}") == (200, image)
