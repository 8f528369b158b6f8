"""Backups and restores of whole stacks, as a client outside of the cluster sees them."""

import json
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover, offsite
from tests.harness.application_runs import run_in
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.external_addresses import Neighbor
from tests.harness.oci_images import shell
from tests.harness.offsite import TARGETS, backup, backups_of, refused
from tests.harness.programs import patched_daemon
from tests.harness.programs.backup_clock import due_at_times_in
from tests.harness.registry import Registry, running_registry
from tests.harness.restricted import Client
from tests.harness.servers import BRIDGE, PREFIX, PROFILE
from tests.harness.workloads import uploads

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    (directory / "times").touch()
    members = Cluster(directory / "c", 3, PREFIX + "s")
    for member in members.members:
        member.program = patched_daemon(due_at_times_in, str(directory / "times"))
    with failover.failover_cluster(members, image, failover.PATIENT) as created:
        offsite.add_target(created[1], "vault", directory / "vault")
        yield created


@pytest.fixture(scope="module")
def registry(directory: Path, cluster: Cluster) -> Iterator[Registry]:
    with running_registry(directory / "registry", cluster[1]) as running:
        running.push("shell:1", shell())
        yield running


@pytest.fixture(scope="module")
def neighbor(cluster: Cluster) -> Neighbor:
    return Neighbor(cluster)


@pytest.fixture
def document(registry: Registry) -> dict[str, Any]:
    """The stack of `uploads` with a job. `web` is on two networks, and so finds the database through /etc/hosts."""
    image = f"{registry.address}/shell:1"
    document = uploads.document(image) | {"networks": {"back": {"internal": True}, "default": {}}}
    services = document["services"]
    services["job"] = {"image": image, "command": ["true"], "networks": ["back"]}
    services["db"] |= {"networks": ["back"], "depends_on": {"job": {"condition": "service_completed_successfully"}}}
    services["web"] |= {"networks": ["back", "default"]}
    return document


def address_of(neighbor: Neighbor, number: int) -> str:
    return f"{neighbor.host.address.rpartition('.')[0]}.{number}"


def instances(api: Daemon, stack: str, project: str = "default") -> dict[str, Any]:
    """Return the instances of a stack by the names of their services."""
    listed = api.get(f"/1.0/instances?recursion=1&project={project}")
    return {found["name"].removeprefix(f"{stack}-"): found for found in listed if found["stack"] == stack}


def running(api: Daemon, stack: str, project: str = "default") -> set[str]:
    return {name for name, found in instances(api, stack, project).items() if found["status"] == "Running"}


def overlays(api: Daemon, stack: str) -> list[str]:
    networks = api.get("/1.0/networks?recursion=1")
    return [network["name"] for network in networks if network["config"].get("stack.name") == stack]


def test_scheduled_backup_restores_the_stack_and_a_harmless_copy(
    cluster: Cluster, neighbor: Neighbor, document: dict[str, Any], directory: Path, tmp_path: Path
) -> None:
    api = cluster[1]
    address = address_of(neighbor, 200)
    document["services"]["db"]["ports"] = ["127.0.0.1:15432:5432"]
    path = write_stack(tmp_path / "shop", document)
    compose(api, path, "up", f"--address={address}")
    api.lxc("network", "acl", "create", "guard")
    for direction in ("ingress", "egress"):
        api.lxc("network", "acl", "rule", "add", "guard", direction, "action=allow")
    api.lxc("network", "set", instances(api, "shop")["db"]["devices"]["eth0"]["network"], "security.acls=guard")
    api.lxc("config", "set", "shop-web", "backups.schedule=@never")
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
        before = set(client.acknowledged)
        (directory / "times").write_text(f"{time.time() + 3}\n")
        api.lxc("config", "set", "shop-db", "backups.schedule=@yearly")
        listed = within(60, "the schedule has made a backup", lambda: backups_of(api, "shop"))
        assert sorted(row["name"] for row in listed) == ["shop-db", "shop-job", "shop-web"]
        states = [offsite.status_of(api, row["name"]) for row in listed]
        assert {(state["stack"], state["schedule"], state["status"]) for state in states} == {("shop", "@yearly", "OK")}
        assert backup(api, "list", "shop").count(listed[0]["id"].partition("-")[0]) == 1
        client.wait_for_uploads()
        late = client.acknowledged[-1]

        assert "is left out" in backup(cluster[2], "restore", "shop", "--name=trial", "--start")
        assert running(api, "trial") == {"db", "web"}
        copied = uploads.stored(api, "trial")
        client.wait_for_uploads(20)
        assert run_in(api, "trial-web", "echo 9000001 | nc db 5432; echo 9000002 | nc shop-db 5432").split() == [
            "9000001",
            "9000002",
        ]
    assert uploads.stored(api, "trial") == (copied.rows | {9000001, 9000002}, copied.files)
    live = uploads.stored(api, "shop")
    assert set(client.acknowledged) <= live.rows <= live.files
    assert not [device for device in instances(api, "trial")["db"]["devices"].values() if device["type"] == "proxy"]
    assert 'Stack "shop" exists' in refused(api, "restore", "shop")

    api.lxc("delete", "--force", "trial-web", "trial-db", "trial-job")
    for name in overlays(api, "trial"):
        api.lxc("network", "delete", name)
    compose(api, path, "down", "--volumes")
    api.lxc("network", "acl", "delete", "guard")
    api.lxc("network", "create", "other", "--type=overlay")
    api.lxc("network", "forward", "create", "other", address)
    assert f"Do not restore the address {address}" in backup(api, "restore", "shop", "--dry-run")
    api.lxc("network", "delete", "other")
    assert "Started shop-db, shop-web" in backup(cluster[3], "restore", "shop")
    rows, files = uploads.stored(api, "shop")
    assert before <= rows <= files and late not in files
    restored = instances(api, "shop")
    assert running(api, "shop") == {"db", "web"} and len({found["location"] for found in restored.values()}) == 1
    assert restored["db"]["last_used_at"] < restored["web"]["last_used_at"]
    with uploads.Uploader(neighbor.host, address, first=1000000) as client:
        client.wait_for_uploads()
    assert "Nothing to change" in compose(api, path, "up")
    compose(api, path, "down", "--volumes")


def test_restored_stack_is_reachable_through_its_load_balancer(
    cluster: Cluster, registry: Registry, neighbor: Neighbor, tmp_path: Path
) -> None:
    api = cluster[1]
    address = address_of(neighbor, 210)
    grant = {"restricted.networks.subnets": f"{address}/32"}
    api.post("/1.0/projects", {"name": "mall", "config": {"restricted": "true", "features.networks": "true"} | grant})
    api.put("/1.0/profiles/default?project=mall", {"devices": {"root": PROFILE["devices"]["root"]}})
    registry.login(api, "mall")
    scope = "--project=mall"
    document = uploads.document(f"{registry.address}/shell:1")
    del document["services"]["web"]["ports"]
    path = write_stack(tmp_path / "store", document)
    compose(api, path, "up", scope)
    web = instances(api, "store", "mall")["web"]
    network = f"/1.0/networks/{web['devices']['eth0']['network']}"
    leases = api.get(f"{network}/leases?project=mall")
    target = next(lease["address"] for lease in leases if lease["hostname"] == web["name"] and "." in lease["address"])
    balancer = {
        "listen_address": address,
        "backends": [{"name": "web", "target_address": target}],
        "ports": [{"protocol": "tcp", "listen_port": str(uploads.PORT), "target_backend": ["web"]}],
    }
    api.post(f"{network}/load-balancers?project=mall", balancer)
    backup(api, "run", scope, "store")
    assert address not in backup(api, "restore", scope, "store", "--name=trial", "--dry-run")

    api.delete(f"{network}/load-balancers/{address}?project=mall")
    compose(api, path, "down", scope, "--volumes")
    api.lxc("project", "unset", "mall", *grant)
    assert f"Do not restore the address {address}" in backup(api, "restore", scope, "store", "--dry-run")
    api.patch("/1.0/projects/mall", {"config": grant})
    backup(cluster[2], "restore", scope, "store")
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
    api.delete(f"{network}/load-balancers/{address}?project=mall")
    compose(api, path, "down", scope, "--volumes")


@pytest.mark.release
def test_restore_in_place_respects_what_now_uses_the_addresses_of_the_stack(
    cluster: Cluster, neighbor: Neighbor
) -> None:
    api = cluster[1]
    network = "/1.0/networks/swap"
    balancer = f"{network}/load-balancers/{address_of(neighbor, 211)}"
    api.lxc("network", "create", "swap", "--type=overlay", "stack.name=swap", "ipv4.address=10.7.0.1/24")

    def launch(name: str, *options: str) -> None:
        keys = ("--config=stack.name=swap", "--config=boot.host_shutdown_timeout=1")
        api.lxc("init", "bb", name, "--network=swap", *keys)
        if options:
            api.lxc("config", "device", "set", name, "eth0", *options)
        api.lxc("start", name)

    def ipv4_of(name: str) -> str:
        leases = api.get(f"{network}/leases")
        return str(next(lease["address"] for lease in leases if lease["hostname"] == name and "." in lease["address"]))

    launch("swap-db", "ipv4.address=10.7.0.10")
    launch("swap-web")
    saved = ipv4_of("swap-web")
    backup(api, "run", "swap")
    api.lxc("delete", "--force", "swap-db")
    launch("swap-new", "ipv4.address=10.7.0.10")
    assert "another instance has its address" in refused(api, "restore", "swap", "--replace")
    assert running(api, "swap") == {"new", "web"}

    # The backend is newer than the backup, and has the address that the restore gives back to the database.
    api.lxc("config", "device", "set", "swap-new", "eth0", "ipv4.address=10.7.0.11")
    api.lxc("config", "device", "set", "swap-web", "eth0", "ipv4.address=10.7.0.10")
    backends = [{"name": "web", "target_address": "10.7.0.10"}]
    api.post(f"{network}/load-balancers", {"listen_address": address_of(neighbor, 211), "backends": backends})
    backup(api, "restore", "swap", "--replace")
    assert running(api, "swap") == {"db", "web"}
    assert (ipv4_of("swap-db"), ipv4_of("swap-web")) == ("10.7.0.10", saved)
    assert api.get(balancer)["backends"][0]["target_address"] == saved
    api.delete(balancer)
    api.lxc("delete", "--force", "swap-db", "swap-web", "swap-new")
    api.lxc("network", "delete", "swap")


def test_instances_that_form_a_stack_are_due_together(cluster: Cluster) -> None:
    api = cluster[1]
    schedules = {"early": "0 0 1 1 *", "late": "0 0 1 7 *"}
    for name, schedule in schedules.items():
        api.lxc("init", "--empty", name, "--target=m2", "--config", f"backups.schedule={schedule}")
    backup(api, "run", *schedules)
    for name in schedules:
        api.lxc("config", "set", name, "stack.name=pair")
    assert "before the instance joined stack pair" in offsite.status_of(api, "late")["message"]
    backup(api, "run", "pair")
    states = [offsite.status_of(api, name) for name in schedules]
    assert [state["status"] for state in states] == ["OK", "OK"]
    assert states[0]["next_backup_at"] == states[1]["next_backup_at"]
    api.lxc("delete", *schedules)


def test_restore_in_place_of_a_protected_stack_whose_services_have_changed(
    cluster: Cluster, registry: Registry, neighbor: Neighbor, document: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    address = address_of(neighbor, 201)
    config = {"restricted": "true", "features.networks": "true", "restricted.networks.subnets": f"{address}/32"}
    api.post("/1.0/projects", {"name": "tenant", "config": config | {"restricted.snapshots": "allow"}})
    api.put("/1.0/profiles/default?project=tenant", {"devices": {"root": PROFILE["devices"]["root"]}})
    registry.login(api, "tenant")
    scope = "--project=tenant"
    path = write_stack(tmp_path / "blog", document)
    compose(api, path, "up", scope, f"--address={address}")
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
    saved = uploads.stored(api, "blog", "tenant")
    assert "Backed up stack tenant/blog with blog-db, blog-job, blog-web" in backup(api, "run", scope, "blog")
    chosen = f"--backup={backups_of(api, 'blog')[0]['id']}"

    # The stack is made again, with other subnets, without its job, and with a new service that has the port of `web`.
    compose(api, path, "down", scope, "--volumes")
    changed = json.loads(json.dumps(document))
    changed["services"]["cache"] = changed["services"].pop("job") | {"command": ["sleep", "600"], "init": True}
    changed["services"]["cache"] |= {"ports": changed["services"]["web"].pop("ports"), "networks": ["default"]}
    del changed["services"]["db"]["depends_on"]
    compose(api, write_stack(path.parent, changed), "up", scope, f"--address={address}")
    api.lxc("profile", "set", scope, "default", "cluster.failover=true")
    api.lxc("exec", scope, "blog-cache", "--", "touch", "/kept")

    plan = backup(api, "restore", scope, "blog-db", chosen, "--file=/data/rows", "--name=blog-db", "--dry-run")
    assert "keep their present data: blog-cache, blog-job, blog-web" in plan
    output = backup(cluster[2], "restore", scope, "blog", chosen, "--replace")
    assert "Stop instance blog-cache" in output and "Create instance blog-job" in output
    assert running(api, "blog", "tenant") == {"db", "web"} and uploads.stored(api, "blog", "tenant") == saved
    assert {found["expanded_config"]["cluster.failover"] for found in instances(api, "blog", "tenant").values()} == {
        "true"
    }
    with uploads.Uploader(neighbor.host, address, first=1000) as client:
        client.wait_for_uploads()
    api.lxc("start", scope, "blog-cache")
    api.lxc("exec", scope, "blog-cache", "--", "test", "-e", "/kept")

    api.lxc("stop", scope, "--force", "blog-db")
    assert "keep their present data" in backup(api, "restore", scope, "blog-db", chosen, "--replace")
    api.lxc("start", scope, "blog-db")
    rows, files = uploads.stored(api, "blog", "tenant")
    assert rows == saved.rows and files >= set(client.acknowledged)
    assert "passed the test" in backup(api, "test", scope, "blog-db", chosen, "--", "test", "-s", "/data/rows")

    # After a deletion, the project's own client brings the stack back. It may not choose members.
    compose(api, path, "down", scope, "--volumes")
    tenant = Client.generate(tmp_path / "tenant").trust(cluster.members, ["tenant"])
    url = f"{offsite.BACKUPS}/{backups_of(api, 'blog')[0]['id']}/restore?project=tenant"
    tenant.call(cluster[3], "POST", url, {"stack": True})
    assert uploads.stored(api, "blog", "tenant") == saved
    with uploads.Uploader(neighbor.host, address, first=2000) as client:
        client.wait_for_uploads()
    compose(api, path, "down", scope, "--volumes")


@pytest.mark.parametrize("is_in_place", [True, pytest.param(False, marks=pytest.mark.release)])
def test_killed_restore_leaves_the_stack_as_it_was(
    cluster: Cluster, neighbor: Neighbor, document: dict[str, Any], tmp_path: Path, is_in_place: bool
) -> None:
    name = "kept" if is_in_place else "gone"
    address = address_of(neighbor, 202 + is_in_place)
    path = write_stack(tmp_path / name, document)
    compose(cluster[1], path, "up", f"--address={address}")
    location = instances(cluster[1], name)["db"]["location"]
    owner = next(member for member in cluster.members if member.name == location)
    api = next(member for member in cluster.members if member is not owner)
    offsite.push_random(api, f"{name}-web/ballast", 8)
    backup(api, "run", name)
    run_in(api, f"{name}-db", "echo 7 > /data/rows")
    if not is_in_place:
        compose(api, path, "down", "--volumes")

    api.patch(f"{TARGETS}/vault", {"config": {"limits.download": "4Mbit"}})
    url = f"{offsite.BACKUPS}/{backups_of(api, name)[0]['id']}/restore"
    api.request("POST", url, {"stack": True, "replace": is_in_place})
    if is_in_place:
        within(60, "the stack has stopped", lambda: not running(api, name))
    else:
        within(60, "a part of the stack exists", lambda: len(instances(api, name)) == 3)
    owner.kill()
    owner.start().wait_ready()
    if is_in_place:
        within(60, "the old stack runs", lambda: running(api, name) == {"db", "web"})
        assert uploads.stored(api, name).rows == {7}
    else:
        within(60, "nothing is left", lambda: not instances(api, name) and not overlays(api, name))

    api.patch(f"{TARGETS}/vault", {"config": {"limits.download": ""}})
    backup(api, "restore", name, *["--replace"] * is_in_place)
    assert uploads.stored(api, name).rows == set()
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
    assert "Nothing to change" in compose(api, path, "up")
    compose(api, path, "down", "--volumes")


@pytest.mark.release
def test_stack_is_reported_as_down_until_its_unfinished_restore_is_repeated(cluster: Cluster) -> None:
    """The restore fails after it has replaced the data, because a profile of the backup is deleted meanwhile."""
    api = cluster[1]
    api.lxc("profile", "create", "needed")
    api.lxc("launch", "bb", "half-db", "--profile=default", "--profile=needed", "--config=stack.name=half")
    offsite.push_random(api, "half-db/ballast", 8)
    backup(api, "run", "half")
    api.lxc("profile", "remove", "half-db", "needed")
    api.patch(f"{TARGETS}/vault", {"config": {"limits.download": "4Mbit"}})
    api.request(
        "POST", f"{offsite.BACKUPS}/{backups_of(api, 'half')[0]['id']}/restore", {"stack": True, "replace": True}
    )
    within(60, "the stack has stopped", lambda: not running(api, "half"))
    api.lxc("profile", "delete", "needed")

    def outages() -> list[dict[str, Any]]:
        findings = api.get("/1.0/health-checks")["findings"]
        return [found for found in findings if found["impact"] == "down" and "half-db" in found["message"]]

    outage = within(120, "the stack is reported as down", outages)[0]
    assert "The restore has not finished" in outage["message"] and "[hint" not in outage["message"]
    assert 'Repeat "lxd-node backup restore"' in outage["remedy"]
    api.patch(f"{TARGETS}/vault", {"config": {"limits.download": ""}})
    api.lxc("profile", "create", "needed")
    backup(api, "restore", "half", "--replace")
    assert running(api, "half") == {"db"} and not outages()
    api.lxc("delete", "--force", "half-db")


@pytest.mark.parametrize("command", ["recover", pytest.param("restore", marks=pytest.mark.release)])
def test_protected_stack_returns_on_a_single_new_server(
    cluster: Cluster, neighbor: Neighbor, document: dict[str, Any], directory: Path, tmp_path: Path, command: str
) -> None:
    api = cluster[1]
    address = address_of(neighbor, 204 + (command == "restore"))
    failover.set_threshold(api, 0)  # Otherwise a recovery waits for the lease of the address's former holder.
    path = write_stack(tmp_path / command, document)
    compose(api, path, "up", f"--address={address}")
    api.lxc("profile", "set", "default", "cluster.failover=true")
    with uploads.Uploader(neighbor.host, address) as client:
        client.wait_for_uploads()
        backup(api, "run", command)
        client.wait_for_uploads()
        backup(api, "run", f"default/{command}_rows", "configuration")  # These rows are newer than the uploads.
    vault = shutil.copytree(directory / "vault", tmp_path / "vault", ignore=shutil.ignore_patterns("locks"))
    (vault / "locks").mkdir()
    compose(api, path, "down", "--volumes")
    api.lxc("profile", "unset", "default", "cluster.failover")
    failover.set_threshold(api, failover.PATIENT)

    (tmp_path / "key").write_text(offsite.KEY)
    key = f"--key-file={tmp_path / 'key'}"
    site = Cluster(directory / command, 1, PREFIX + "t")
    try:
        new = site.start()[1]
        outside = Neighbor(site)
        if command == "recover":
            new.lxc("config", "set", "core.https_address", new.address)
            backup(new, "recover", str(vault), key, "--yes", "--old-cluster-is-gone")
        else:
            site.form(storage_pools=[{"name": "default", "driver": "btrfs"}], networks=[BRIDGE], profiles=[PROFILE])
            backup(new, "target", "add", "vault", str(vault), key)
            backup(new, "restore", command)
        rows, files = uploads.stored(new, command)
        assert rows and rows <= files and running(new, command) == {"db", "web"}
        with uploads.Uploader(outside.host, address, first=1000) as client:
            client.wait_for_uploads()
        new.lxc("stop", "--force", "--all")
    finally:
        site.stop()


@pytest.mark.release
@pytest.mark.parametrize(
    ("arguments", "copy"),
    [
        (["mill", "--name=copy"], "copy-db"),
        (["mill-db", "--name=copy"], "copy"),
        (["mill-db", "--name=copy", "--keep-volumes"], "copy"),
    ],
    ids=["stack", "service", "keep-volumes"],
)
def test_copy_cannot_write_to_the_data_of_the_live_stack(
    cluster: Cluster, tmp_path: Path, arguments: list[str], copy: str
) -> None:
    """Since the backup, the stack has come back with a new volume, and its profile has gained another volume."""
    api = cluster[1]
    tmp_path.chmod(0o777)
    rows = {"type": "disk", "pool": "default", "source": "mill_rows", "path": "/rows"}
    host = {"type": "disk", "source": str(tmp_path), "path": "/host"}
    api.lxc("storage", "volume", "create", "default", "mill_rows", "--target=m1")
    api.post("/1.0/profiles", {"name": "mill", "devices": {"rows": rows}})
    api.lxc("init", "bb", "mill-db", "-pdefault", "-pmill", "-cstack.name=mill", "--target=m1")
    api.patch("/1.0/instances/mill-db", {"devices": {"host": host}})
    backup(api, "run", "mill")
    api.lxc("delete", "mill-db")
    api.put("/1.0/profiles/mill", {})
    api.lxc("storage", "volume", "delete", "default", "mill_rows")
    backup(api, "restore", "mill", "--target=m1")
    api.lxc("storage", "volume", "create", "default", "mill_logs", "--target=m1")
    api.put("/1.0/profiles/mill", {"devices": {"logs": rows | {"source": "mill_logs", "path": "/logs"}}})
    api.lxc("start", "mill-db")

    plan = backup(cluster[2], "restore", *arguments, "--target=m1")

    api.lxc("start", copy)
    run_in(api, copy, "for directory in /rows /logs /host; do touch $directory/copy || true; done")
    live = run_in(api, "mill-db", "for directory in /rows /logs /host; do touch $directory/live; ls $directory; done")
    api.lxc("delete", "--force", copy, "mill-db")
    api.lxc("profile", "delete", "mill")
    for volume in api.get("/1.0/storage-pools/default/volumes/custom?recursion=1"):
        if volume["name"].startswith(("mill_", "copy")):
            api.lxc("storage", "volume", "delete", "default", volume["name"])
    assert live.split() == ["live"] * 3
    assert "default/mill_logs" in plan and f"{tmp_path} is mounted read-only" in plan
