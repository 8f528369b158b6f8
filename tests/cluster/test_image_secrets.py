"""The secret of a private image in a cluster: only the member that has made it knows it."""

import json

import pytest

from tests.cluster.test_images import IMAGES, guest
from tests.harness.daemons import Cluster

pytestmark = pytest.mark.slow


def test_a_secret_is_good_at_a_member_without_the_files(
    cluster: Cluster, cluster_fingerprint: str, image: bytes
) -> None:
    url, member = f"{IMAGES}/{cluster_fingerprint}", cluster[2]
    secret = json.loads(member.request("POST", f"{url}/secret")[2])["metadata"]["metadata"]["secret"]
    assert guest(member, f"{url}/export?secret={'0' * 64}")[0] == 404
    assert guest(member, f"{url}/export?secret={secret}") == (200, image)
