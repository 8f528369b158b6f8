"""Launching an OCI image in a cluster with `lxd-node`, the client of Incus 7 and the web UI."""

import json
import subprocess
from pathlib import Path
from urllib.parse import quote

import pytest
from playwright.sync_api import expect

from tests.clients.run import INCUS_SUITES, incus_client
from tests.harness.application_runs import run_in
from tests.harness.browser import Ui, chromium
from tests.harness.compose import compose, fetch, write_stack
from tests.harness.daemons import Cluster, scaled_timeout, within
from tests.harness.oci_images import nginx, shell
from tests.harness.registry import PASSWORD, USERNAME, Registry
from tests.harness.servers import PROFILE, host_of


def assert_serves(cluster: Cluster, name: str, text: bytes, project: str = "default") -> None:
    argv = ("exec", name, f"--project={project}", "--", "wget", "-qO-", "http://127.0.0.1")
    within(30, f"{name} answers", lambda: cluster[1].lxc(*argv).stdout == text)


@pytest.mark.slow
@pytest.mark.extension("instance_oci")
def test_launch_on_other_members(cluster: Cluster, cluster_registry: Registry) -> None:
    cluster_registry.push("web:1", shell())
    reference = f"{cluster_registry.address}/web:1"
    cluster[2].command("launch", reference, "first", "--target=m3")
    with cluster_registry.process.down():
        cluster[1].command("launch", reference, "second", "--target=m2")
    for name, member in (("first", "m3"), ("second", "m2")):
        assert_serves(cluster, name, b"shell")
        assert cluster[1].get(f"/1.0/instances/{name}")["location"] == member


@pytest.mark.slow
def test_compose_stack_from_up_to_down(cluster: Cluster, cluster_registry: Registry, tmp_path: Path) -> None:
    cluster_registry.push("web:1", shell())
    cluster_registry.push("web:2", shell().with_files({"version": "2"}))
    healthcheck = {"test": "wget -qO- localhost", "interval": "1s"}
    base = {"image": f"{cluster_registry.address}/web:1", "init": True, "healthcheck": healthcheck}
    job = {
        "image": base["image"],
        "command": ["sh", "-c", "echo $$(wget -qO- my_db) $$(cat /run/secrets/key) $WORD"],
        "secrets": ["key"],
        "depends_on": {"my_db": {"condition": "service_healthy"}},
    }
    web = base | {
        "image": f"{cluster_registry.address}/web:${{VERSION}}",
        "ports": ["8080:80"],
        "volumes": ["./site:/www"],
        "depends_on": {"job": {"condition": "service_completed_successfully"}},
    }
    document = {
        "name": "shop",
        "services": {"my_db": base, "job": job, "web": web},
        "secrets": {"key": {"file": "key"}},
    }
    path = write_stack(tmp_path, document, {".env": "VERSION=1\nWORD=done", "key": "secret", "site/index.html": "site"})
    api = cluster[1]
    assert "create instance shop-my-db" in compose(api, path, "up")
    note, outcome = compose(api, path, "up").splitlines()
    assert "have copies of ./site" in note and outcome == "Nothing to change"
    assert compose(api, path, "logs", "job") == "job | shell secret done\n"
    rows = {row["service"]: row for row in json.loads(compose(api, path, "ps", "--format=json"))}
    assert [row["status"] for row in rows.values()] == ["Exited (0)", "Running", "Running"]
    inside, outside, _ = sorted(cluster.members, key=lambda member: member.name != rows["web"]["location"])
    published = f"{host_of(inside).address}:8080"
    assert fetch(host_of(outside), published) == "site"

    run_in(api, "shop-web", "printf written >/www/index.html")
    (tmp_path / ".env").write_text("VERSION=2\nWORD=done")
    assert compose(api, path, "up").splitlines()[2:-1] == [
        f"  pull image {cluster_registry.address}/web:2",
        f"  update instance shop-web ({cluster_registry.address}/web:2)",
    ]
    assert (run_in(api, "shop-web", "cat /version"), fetch(host_of(outside), published)) == ("2", "written")

    compose(api, path, "down")
    paths = ("instances", "networks", "storage-volumes/custom")
    left = [one["name"] for path in paths for one in api.get(f"/1.0/{path}?recursion=1") if "shop" in one["name"]]
    assert [name.rpartition("_")[0] for name in left] == ["shop_site"]


@pytest.mark.release
def test_incus_client(cluster: Cluster, cluster_registry: Registry, tmp_path: Path) -> None:
    cluster[1].post("/1.0/projects", {"name": "incus", "config": {"features.profiles": "false"}})
    cluster[1].put(
        f"/1.0/registries/{cluster_registry.address}?project=incus", {"certificate": cluster_registry.certificate}
    )
    (tmp_path / "ca.crt").write_text(cluster_registry.certificate)
    environment = {
        "PATH": "/usr/bin",
        "HOME": str(tmp_path),
        "INCUS_SOCKET": str(cluster[2].socket),
        "INCUS_PROJECT": "incus",
        "SSL_CERT_FILE": f"{tmp_path}/ca.crt",
    }

    def incus(*arguments: str) -> str:
        argv = [*host_of(cluster[2]).enter, str(incus_client(INCUS_SUITES[-1])), *arguments]
        done = subprocess.run(
            argv, env=environment, input="", capture_output=True, text=True, timeout=scaled_timeout(120)
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    cluster_registry.push("nginx", nginx(), docker=True)
    cluster_registry.push("tools/shell:1", shell())
    url = f"https://{USERNAME}:{quote(PASSWORD, safe='')}@{cluster_registry.address}"
    incus("remote", "add", "docker", url, "--protocol=oci")
    incus("launch", "docker:nginx", "web")
    assert_serves(cluster, "web", b"nginx", "incus")
    assert "CONTAINER (APP)" in incus("list")
    incus("image", "copy", "docker:tools/shell:1", "local:", "--alias=shell", "--target-project=incus")
    incus("image", "export", "shell", f"{tmp_path}/exported")
    assert USERNAME not in incus("image", "info", "shell")
    incus("rebuild", "docker:tools/shell:1", "web", "--force")
    assert_serves(cluster, "web", b"shell", "incus")


@pytest.mark.release
def test_login_pull_and_launch_in_the_browser(cluster: Cluster, cluster_registry: Registry) -> None:
    address = cluster_registry.address
    cluster[1].post("/1.0/projects", {"name": "browser"})
    cluster[1].put("/1.0/profiles/default?project=browser", PROFILE)
    cluster_registry.push("clicked", shell())
    with chromium(cluster) as browser:
        ui = Ui(browser, cluster[1])
        ui.log_in(cluster[1].command("ui").stdout.decode().split()[0].removeprefix(ui.origin))
        ui.load("/images?project=browser")
        login = {"User": USERNAME, "Password": PASSWORD, "Certificate": cluster_registry.certificate}
        ui.confirm("Add login", {"Registry": address, **login})
        ui.see(USERNAME)
        ui.confirm("Pull", {"Reference": f"{address}/clicked", "Alias": "clicked"})
        expect(ui.link("clicked")).to_be_visible()
        assert ui.accessibility_violations() == []
        ui.load("/launch?project=browser")
        ui.page.get_by_role("radio", name="Application").check()
        ui.button("Add variable").click()
        ui.fill({"Name": "app", "Reference": f"{address}/clicked", "Variable": "A", "Value": "b=c"})
        ui.button("Launch").click()
        ui.page.wait_for_url("**/instances/app?*")
        assert_serves(cluster, "app", b"shell", "browser")
        assert cluster[1].get("/1.0/instances/app?project=browser")["config"]["environment.A"] == "b=c"
        ui.go("/images?project=browser")
        ui.confirm(f"Delete login {address}")
        ui.see("Only private OCI registries need a login")
        assert ui.take_errors(r"status of 503.*/state") == []
