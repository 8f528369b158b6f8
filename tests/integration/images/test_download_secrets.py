"""Download secrets of private images in a cluster, which only the issuing member knows."""

import json

import pytest

from tests.harness.api_paths import IMAGES
from tests.harness.daemons import Cluster
from tests.harness.tls_clients import untrusted_request

pytestmark = pytest.mark.slow


def test_secret_works_on_member_without_image_files(cluster: Cluster, cluster_fingerprint: str, image: bytes) -> None:
    url, member = f"{IMAGES}/{cluster_fingerprint}", cluster[2]
    secret = json.loads(member.request("POST", f"{url}/secret")[2])["metadata"]["metadata"]["secret"]
    assert untrusted_request(member, f"{url}/export?secret={'0' * 64}")[0] == 404
    assert untrusted_request(member, f"{url}/export?secret={secret}") == (200, image)
