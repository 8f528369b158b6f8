"""Applications on an overlay and on btrfs: names, snapshots, moves, backups, restricted projects and failover."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.harness import failover
from tests.harness.application_runs import (
    addresses,
    change_state,
    launch,
    run_in,
    script,
    wait_for_name,
    wait_for_output,
)
from tests.harness.browser import Ui, chromium
from tests.harness.daemons import Cluster, within
from tests.harness.oci_images import PGDATA, nginx, postgres, shell
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX, PROFILE

pytestmark = pytest.mark.release
NIC = {"eth0": {"type": "nic", "network": "apps", "name": "eth0"}}
COUNTER = script("echo run >>/data/runs; echo $(id -u) run $(wc -l </data/runs).; exec sleep 10000") | {"oci.uid": "33"}


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "c"), image, failover.PATIENT) as created:
        config = {"ipv4.address": "10.8.0.1/24", "ipv6.address": "fd08::1/64"}
        created[1].post("/1.0/networks", {"name": "apps", "type": "overlay", "config": config})
        yield created


def with_volume(cluster: Cluster, member: int, source: str, path: str = "/data") -> dict[str, dict[str, str]]:
    cluster[1].lxc("storage", "volume", "create", "default", source.partition("/")[0], f"--target=m{member}")
    return NIC | {"data": {"type": "disk", "pool": "default", "source": source, "path": path}}


def test_web_server_reaches_the_database_by_name_on_another_member(
    cluster: Cluster, cluster_registry: Registry
) -> None:
    launch(cluster[1], cluster_registry, "db", postgres(), devices=with_volume(cluster, 1, "rows", PGDATA))
    wait_for_output(cluster[3], "db", "ready to accept connections")
    # nginx exits unless it can resolve the name as it starts.
    image = nginx().with_files({"etc/nginx/conf.d/db.conf": "location /db { proxy_pass http://db:5432; }"})
    launch(cluster[2], cluster_registry, "web", image, devices=NIC)
    wait_for_output(cluster[3], "web", "start worker process")
    run_in(cluster[3], "web", "wget -qO- localhost/db || true")
    wait_for_output(cluster[3], "db", "invalid length of startup packet")
    assert run_in(cluster[3], "db", f"wget -qO- {addresses(cluster[3], 'web')[0]}") == "nginx"
    assert run_in(cluster[3], "db", "psql -h db.lxd -Atc 'select 6 * 7'") == "42"
    wait_for_output(cluster[3], "web", '"GET / HTTP')
    for name, text in {"web": b"gracefully shutting down", "db": b"fast shutdown"}.items():
        change_state(cluster[3], name, "stop")
        assert text in cluster[3].command("logs", name).stdout


def test_snapshot_move_and_backup(cluster: Cluster, cluster_registry: Registry, tmp_path: Path) -> None:
    api = cluster[3]
    launch(cluster[1], cluster_registry, "mover", config=COUNTER, devices=with_volume(cluster, 1, "moved/part"))
    wait_for_output(api, "mover", "33 run 1.")
    before = addresses(api, "mover")
    api.lxc("snapshot", "mover", "clean")
    run_in(api, "mover", "touch /later")
    api.lxc("restore", "mover", "clean")
    wait_for_output(api, "mover", "33 run 2.")
    run_in(api, "mover", "test ! -e /later")
    assert api.command("logs", "mover").stderr == b""
    api.lxc("move", "mover", "--target=m2")
    wait_for_output(api, "mover", "33 run 3.")
    assert b"is not shown, because it ran on m1 until then" in api.command("logs", "mover").stderr
    assert addresses(api, "mover") == before

    api.lxc("config", "device", "remove", "mover", "data")
    api.lxc("config", "device", "add", "mover", "data", "disk", "source=tmpfs:", "path=/data")
    api.lxc("export", "mover", str(tmp_path / "backup"))
    api.lxc("import", str(tmp_path / "backup"), "restored")
    api.lxc("start", "restored")
    wait_for_output(api, "restored", "33 run 1.")


def test_launch_protects_and_aliases_follow_their_nic(cluster: Cluster, cluster_registry: Registry) -> None:
    api = cluster[1]
    cluster_registry.push("idle:1", shell().with_config(Cmd=["sleep", "10000"]))
    command = ("launch", f"{cluster_registry.address}/idle:1", "--network=apps", "--storage=default")
    api.lxc("storage", "volume", "create", "default", "third", "--target=m3")
    api.command(*command, "asker", "-v", "third:/a", "-v", "fresh:/b", "--protect", "--publish=8072:80")
    assert api.get("/1.0/instances/asker")["config"]["backups.schedule"] == "@daily"
    api.command(*command, "public", "--protect", "--address=10.94.0.140", "--publish=8073:80")
    assert api.get("/1.0/instances/public/protection")["addresses"][0]["targets"] == ["8073/tcp to public"]
    assert "tcp-8073" not in api.get("/1.0/instances/public")["devices"]
    failed = api.command(*command, "second", "--protect", "--address=10.94.0.140", check=False)
    assert b"is already in use. Choose another address" in failed.stderr and "/1.0/instances/second" not in api.get(
        "/1.0/instances"
    )
    api.command("unprotect", "public", "--delete-address")
    api.lxc("delete", "--force", "public")
    api.command(*command, "named", "--target=m2")
    volumes = api.get("/1.0/storage-pools/default/volumes/custom?recursion=1")
    assert [volume["location"] for volume in volumes if volume["name"] == "fresh"] == ["m3"]
    failover.wait_protected(api, "asker", 60)
    failed = api.command(*command, "broken", "-v", "gone:/a", "--protect", "--target=m2", "false", check=False)
    assert failed.stderr == b"Error: broken exited at once with status 1, and was not kept\n"

    own = set(addresses(api, "named"))
    api.lxc("config", "device", "set", "named", "eth0", "dns.aliases=my_db,db.default.internal")
    wait_for_name(api, "asker", "my_db", own)
    api.lxc("stop", "--force", "named")
    api.lxc("move", "named", "renamed")
    api.lxc("move", "renamed", "--target=m1")
    wait_for_name(api, "asker", "db.default.internal", own)
    api.lxc("delete", "renamed")
    api.lxc("config", "device", "set", "asker", "eth0", "dns.aliases=my_db")
    wait_for_name(api, "asker", "my_db", set(addresses(api, "asker")))
    api.lxc("delete", "--force", "asker")


def test_restricted_project(cluster: Cluster, cluster_registry: Registry) -> None:
    api = cluster[1]
    launch(api, cluster_registry, "seed")
    fingerprint = api.get("/1.0/instances/seed")["config"]["volatile.base_image"]
    api.post("/1.0/projects", {"name": "tenant", "config": {"restricted": "true", "features.images": "false"}})
    devices = PROFILE["devices"] | {
        "eth0": {"type": "nic", "network": "lxdbr0", "ipv4.address": "10.95.0.77/24", "ipv4.gateway": "10.95.0.1"},
        "data": {"type": "disk", "source": "tmpfs:", "path": "/data", "initial.uid": "33"},
    }
    config = COUNTER | {"boot.autorestart": "true", "security.idmap.isolated": "true"}
    body = {"name": "app", "source": {"type": "image", "fingerprint": fingerprint}, "config": config, "start": True}
    api.post("/1.0/instances?project=tenant&target=m2", body | {"devices": devices})
    url = "/1.0/instances/app/console/output?project=tenant&wait=true"
    within(60, "the application runs", lambda: "33 run 1." in api.get(url)["output"])


def test_ui_follows_the_log_and_shows_the_exit_status(cluster: Cluster, cluster_registry: Registry) -> None:
    keys = script(
        "echo earliest-line; seq 3000; echo earlier-line; until [ -e /go ]; do sleep 0.2; done; seq 100; "
        "echo later-line; until [ -e /again ]; do sleep 0.2; done; seq 100; echo last-line; exec sleep 10000"
    )
    launch(cluster[2], cluster_registry, "shown", config=keys)
    with chromium(cluster) as browser:
        ui = Ui(browser, cluster[1])
        ui.log_in(cluster[1].command("ui").stdout.decode().split()[0].removeprefix(ui.origin))
        ui.go("/instances/shown/logs")
        log = ui.page.get_by_role("log")
        expect(log.get_by_text("earlier-line")).to_be_in_viewport()
        run_in(cluster[1], "shown", "touch /go")
        expect(log.get_by_text("later-line")).to_be_in_viewport()

        log.hover()
        ui.page.mouse.wheel(0, -2000)
        expect(ui.button("Follow")).to_be_visible()
        run_in(cluster[1], "shown", "touch /again")
        ui.see("101 new lines")
        expect(log.get_by_text("later-line")).not_to_be_in_viewport()
        ui.button("Follow").click()
        expect(log.get_by_text("last-line")).to_be_in_viewport()
        ui.fill({"Search the log": "EARLIEST"})
        expect(log).to_have_text("earliest-line")
        assert ui.accessibility_violations() == []
        assert len([request for request in ui.requests if "/output" in request and "cursor=" not in request]) == 1

        change_state(cluster[1], "shown", "stop")
        ui.follow("Overview")
        expect(ui.page.locator("dt:text-is('Last exit status') + dd")).to_have_text("143")
        cluster[1].lxc("move", "shown", f"--target={cluster[3].name}")
        ui.follow("Logs")
        ui.see("is not shown, because it ran on m2 until then")


@pytest.mark.own_cluster
def test_failover(cluster: Cluster, cluster_registry: Registry) -> None:
    api = cluster[1]
    launch(cluster[3], cluster_registry, "survivor", config=COUNTER, devices=with_volume(cluster, 3, "kept/part"))
    wait_for_output(api, "survivor", "33 run 1.")
    before = addresses(api, "survivor")
    api.lxc("config", "device", "set", "survivor", "eth0", "dns.aliases=my_app")
    api.lxc("config", "set", "survivor", "cluster.failover=true")
    failover.wait_protected(api, "survivor", 60)
    failover.shorten_lease(api, cluster[3])
    failover.power_off(cluster[3])
    failover.wait_running(api, "survivor", not_on=cluster[3])
    wait_for_output(api, "survivor", "33 run 2.")
    assert b"because it ran on m3" in api.command("logs", "survivor").stderr
    assert addresses(api, "survivor") == before
    wait_for_name(api, "survivor", "my_app", set(before))
