"""A cluster that a release has left behind starts with this version, and its data can be used."""

from pathlib import Path

import pytest

from tests.harness import failover, offsite
from tests.harness.daemons import ApiError, within
from tests.harness.released_state import ARCHIVES, boot, cluster_from, lxc

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("archive", sorted(ARCHIVES.iterdir()), ids=lambda path: path.name.removesuffix(".tar.xz"))
def test_cluster_of_a_release_keeps_its_data(archive: Path) -> None:
    with cluster_from(archive) as cluster:
        api = cluster[3]
        failover.wait_for_voters(cluster)
        boot(api, "web")
        assert lxc(api, "exec web cat /root/file /mnt/file") == "latestsaved"
        within(30, "web has its address", lambda: "10.95.0.77" in lxc(api, "list web -c 4"))
        lxc(api, "exec web tee /mnt/file", "overwritten")
        offsite.backup(api, "restore", "web", "--file", "/mnt/file", "--file-to", "/mnt/restored")
        assert lxc(api, "exec web cat /mnt/restored") == "saved"
        lxc(api, "stop --force web")
        lxc(api, "restore web before")
        assert lxc(api, "file pull web/root/file -") == "saved"

        failover.wait_protected(api, "db")
        lxc(api, "move db --target m3")
        boot(api, "db")
        lxc(api, "exec db -- tee -a /root/file", " and written")
        assert lxc(api, "exec db cat /root/file") == "guarded and written"
        within(30, "db is on its overlay", lambda: "10.96.0." in lxc(api, "list db -c 4"))

        api.command("trash", "restore", "deleted")
        assert lxc(api, "file pull deleted/root/file -") == "kept"

        assert api.get("/1.0/auth/groups/on-call")["permissions"]
        assert api.get("/1.0/network-acls/open")["ingress"]
        devices = api.get("/1.0/instances/only?project=shop")["devices"]
        with pytest.raises(ApiError, match="Reached maximum number of instances"):
            api.post("/1.0/instances?project=shop", {"name": "second", "source": {"type": "none"}, "devices": devices})
