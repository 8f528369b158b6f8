"""The current code on the state directories of each release. See tests/saved_states/README.md."""

import json
from collections.abc import Iterator

import pytest

from tests.harness import accounts, failover, offsite
from tests.harness.application_runs import run_in
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.namespaces import run
from tests.harness.offsite import read_file
from tests.harness.restricted import Client
from tests.harness.saved_states import (
    INVITATION,
    RESPONSES,
    ROOT,
    SAVED_STATES,
    SUFFIX,
    VERSIONS,
    differences,
    start_with_busybox,
    stopped_cluster,
)

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
FRONT = "/1.0/networks/front"


@pytest.fixture(params=VERSIONS)
def upgraded(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with stopped_cluster() as cluster:
        archive = SAVED_STATES / f"{request.param}{SUFFIX}"
        options = ("--xattrs", "--xattrs-include=*", "--numeric-owner")
        run("tar", "--extract", f"--file={archive}", f"--directory={ROOT}", *options)
        yield cluster.start()


def delete_stack(api: Daemon) -> None:
    addresses = [*api.get(f"{FRONT}/forwards"), *api.get(f"{FRONT}/load-balancers")]
    instances = ["/1.0/instances/web", "/1.0/instances/app"]
    for url in (*addresses, *instances, f"{VOLUMES}/data", FRONT, "/1.0/network-acls/http"):
        api.delete(url)


def test_cluster_of_a_release_keeps_its_data_and_works(upgraded: Cluster) -> None:
    api = upgraded[1]
    responses = json.loads((ROOT / RESPONSES).read_text())

    def is_as_saved() -> bool:
        changes = [line for url, saved in responses.items() for line in differences(saved, api.get(url), url)]
        assert not changes, "\n".join(changes)
        return True

    within(15, "the members are online, and the responses are as saved", is_as_saved)

    login = {"name": "bob", "password": accounts.PASSWORD}
    assert Client().call(upgraded[2], "POST", "/1.0/logins/password", login)["secret"]
    invitation = {"token": (ROOT / INVITATION).read_text()}
    assert Client().call(upgraded[2], "POST", "/1.0/auth/invitations/show", invitation)["name"] == "eve"

    start_with_busybox(api, "web")
    assert run_in(api, "web", "cat /root/note /mnt/note") == "secondupload"
    run_in(api, "web", "echo -n third >/root/note; echo -n changed >/mnt/note")
    api.put("/1.0/instances/web/state", {"action": "stop", "force": True})
    (backup,) = offsite.backups_of(api, "web")
    api.post(f"{offsite.BACKUPS}/{backup['id']}/restore", {"replace": True})
    assert (read_file(api, "web/root/note"), read_file(api, "web/mnt/note")) == (b"second", b"upload")
    api.put("/1.0/instances/web", {"restore": "first"})
    assert read_file(api, "web/root/note") == b"first"

    start_with_busybox(api, "app")
    page = "/bin/busybox", "wget", "-qO-", "http://127.0.0.1/"
    within(30, "the application serves its page", lambda: api.lxc("exec", "app", "--", *page).stdout == b"application")

    (deleted,) = api.get("/1.0/trash?recursion=1")
    api.post(f"/1.0/trash/{deleted['id']}", {})
    assert read_file(api, "old/root/note") == b"deleted"

    (diverged,) = failover.diverged_data(api)
    api.command("failover", "diverged", "open", diverged["name"])
    assert read_file(api, f"{diverged['name']}/root/note") == b"diverged"

    failover.wait_protected(api, "db")
    api.post("/1.0/instances/db/files?path=/root/new", b"written")
    api.post("/1.0/instances/db?target=m2", {"migration": True})
    assert (read_file(api, "db/root/note"), read_file(api, "db/root/new")) == (b"replicated", b"written")

    instance_export = api.request("GET", "/1.0/instances/web/backups/export/export")[2]
    volume_export = api.request("GET", f"{VOLUMES}/data/backups/export/export")[2]
    api.put("/1.0/instances/app/state", {"action": "stop", "force": True})
    delete_stack(api)
    api.post(f"{offsite.BACKUPS}/{backup['id']}/restore", {"stack": True})
    assert (read_file(api, "web/root/note"), read_file(api, "app/www/index.html")) == (b"second", b"application")
    for url in (FRONT, f"{FRONT}/forwards?recursion=1", f"{FRONT}/load-balancers?recursion=1"):
        assert list(differences(responses[url], api.get(url), url)) == []

    api.delete("/1.0/instances/web")
    api.delete(f"{VOLUMES}/data")
    headers = {"Content-Type": "application/octet-stream"}
    api.call("POST", f"{VOLUMES}?target=m1", volume_export, headers)
    api.call("POST", "/1.0/instances?target=m1", instance_export, headers)
    assert (read_file(api, "web/root/note"), read_file(api, "web/mnt/note")) == (b"second", b"upload")
    assert api.get(f"{VOLUMES}/data/snapshots/first")["name"] == "first"
    api.put("/1.0/instances/web", {"restore": "first"})
    assert read_file(api, "web/root/note") == b"first"

    api.post("/1.0/profiles", {"name": "new"})
    assert upgraded[3].get("/1.0/profiles/new")["name"] == "new"
    assert [member.name for member in upgraded.members if "Traceback" in member.output()] == []
