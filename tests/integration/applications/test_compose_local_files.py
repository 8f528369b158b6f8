"""The files beside a Compose file: their copies, local edits, paths that are mounted themselves, and other paths."""

import os
import pty
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.application_runs import run_in
from tests.harness.compose import compose, compose_program, write_stack
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, within
from tests.harness.oci_images import shell
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX, PROFILE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "l"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture(scope="module")
def service(cluster_registry: Registry) -> dict[str, Any]:
    cluster_registry.push("shell:1", shell())
    return {"image": f"{cluster_registry.address}/shell:1", "init": True}


def pid(api: Daemon, name: str) -> int:
    return int(api.get(f"/1.0/instances/{name}/state")["pid"])


def test_edits_reach_the_copy_and_spare_what_services_wrote(
    cluster: Cluster, service: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    services = {
        "web": service | {"volumes": ["./site:/site", "./app.conf:/etc/app.conf"]},
        "peer": service | {"volumes": ["./site/part:/part"]},
    }
    files = {"app.conf": "one", "site/page": "one", "site/old": "", "site/run": "", "site/part/a": "a" * 3_000_000}
    path = write_stack(tmp_path / "edit", {"services": services}, files)
    site = path.parent / "site"
    os.link(site / "part/a", site / "twin")
    assert "copies of ./app.conf, ./site" in compose(api, path, "up")
    assert run_in(api, "edit-web", "ls -A /site | xargs; wc -c </site/twin").split("\n") == [
        "old page part run twin",
        "3000000",
    ]
    run_in(api, "edit-web", "echo row >/site/table; chown 7 /site/page")
    peer = pid(api, "edit-peer")
    (site / "page").write_text("two")
    (site / "old").unlink()
    (site / "run").chmod(0o755)
    (site / "new dir").mkdir()
    (site / "new dir/ä").write_text("new")
    os.chown(site / "new dir/ä", 1000, 1001)
    (site / "link").symlink_to("./page")
    assert f"delete {site}/old" in compose(api, path, "up", "--dry-run")
    assert "restart instance edit-web" in compose(cluster[2], path, "up")
    seen = run_in(api, "edit-web", "cd /site; cat link new*/* table; stat -c %u:%g:%a page run new*/*; ls | xargs")
    assert seen.split("\n") == [
        "twonewrow",
        "7:0:644",
        "0:0:755",
        "1000:1001:644",
        "link new dir page part run table twin",
    ]
    assert pid(api, "edit-peer") == peer
    assert "Nothing to change" in compose(cluster[3], path, "up")

    # A service that the command does not name sees the edit at once, and is restarted by the next `up`.
    web = pid(api, "edit-web")
    (path.parent / "app.conf").write_text("2")
    assert compose(api, path, "run", "web", "cat", "/etc/app.conf") == "2"
    assert (run_in(api, "edit-web", "cat /etc/app.conf"), pid(api, "edit-web")) == ("2", web)
    assert "restart instance edit-web" in compose(api, path, "up")

    run_in(api, "edit-web", "echo theirs | tee /site/page >/etc/app.conf; rm -r /site/new*; ln -s part '/site/new dir'")
    for name in ("app.conf", "site/page", "site/new dir/a"):
        (path.parent / name).write_text("mine")
    refusal = compose(api, path, "up", succeeds=False)
    assert "./site/new dir, ./site/page" in refusal and "--keep-copy ./app.conf" in refusal
    choices = ("--keep-copy=app.conf", "--overwrite-copy=./site/page", "--overwrite-copy=./site/new dir")
    assert "edit-web is running" in compose(api, path, "up", *choices, succeeds=False)
    compose(api, path, "stop")
    compose(api, path, "up", *choices)
    seen = run_in(api, "edit-web", "cd /site; cat /etc/app.conf page new*/a table; wc -c <part/a")
    assert seen.split() == ["theirs", "mineminerow", "3000000"]
    run_in(api, "edit-web", "echo theirs >/site/run")
    compose(api, path, "stop")
    compose(api, path, "up", "--overwrite-copy=site")
    assert run_in(api, "edit-web", "cat /site/run; ls /site | xargs") == "link new dir page part run twin"

    compose(api, path, "down")
    (site / "page").write_text("down")
    compose(cluster[2], path, "up")
    fresh = write_stack(tmp_path / "checkout/edit", {"services": services}, {"site/page": "down"})
    output = compose(api, fresh, "up")
    assert "Nothing to change" in output and "not deleted from the copy" in output
    assert run_in(api, "edit-web", "cat /site/page; ls /site/part") == "downa"
    compose(api, path, "down", "--volumes")


@pytest.mark.release
def test_record_of_a_copy_follows_its_data_in_a_failover(
    cluster: Cluster, cluster_registry: Registry, service: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    api.post("/1.0/projects", {"name": "tenant", "config": {"restricted": "true", "features.networks": "true"}})
    api.put("/1.0/profiles/default?project=tenant", {"devices": {"root": PROFILE["devices"]["root"]}})
    cluster_registry.login(api, "tenant")
    scope = "--project=tenant"
    path = write_stack(tmp_path / "safe", {"services": {"web": service | {"volumes": ["./a:/a"]}}}, {"a": "one"})
    compose(api, path, "up", scope, "--protect")
    within(60, "it has a replica", lambda: api.command("failover", "replicate", scope, "safe-web"))
    (path.parent / "a").write_text("two")
    compose(cluster[2], path, "up", scope)
    api.command("failover", "force", scope, "safe-web", "--yes")
    within(60, "up succeeds", lambda: compose(cluster[3], path, "up", scope))
    assert compose(api, path, "exec", scope, "web", "cat", "/a") == "two"
    compose(api, path, "down", scope, "--volumes")


@pytest.mark.release
def test_only_the_mounted_part_of_a_copy_is_updated(cluster: Cluster, service: dict[str, Any], tmp_path: Path) -> None:
    api = cluster[1]
    files = {"data/site/page": "one", "data/other": "kept"}
    path = write_stack(tmp_path / "part", {"services": {"web": service | {"volumes": ["./data:/data"]}}}, files)
    compose(api, path, "up")
    files = {"data/site/page": "two", "data/private": ""}
    write_stack(path.parent, {"services": {"web": service | {"volumes": ["./data/site:/site"]}}}, files)
    (path.parent / "data/other").unlink()
    compose(api, path, "up")
    assert run_in(api, "part-web", "cat /site/page") == "two"
    assert "Nothing to change" in compose(api, path, "up")
    compose(api, path, "stop")
    compose(api, path, "up", "--overwrite-copy=data")
    devices = api.get("/1.0/instances/part-web")["devices"]
    (name,) = (device["source"].split("/")[1] for device in devices.values() if device.get("path") == "/site")
    listed = api.get(f"/1.0/storage-pools/default/volumes/custom/{name}/file-status?path=files&names=true")
    assert sorted(listed["names"]) == ["other", "site"]
    compose(api, path, "down", "--volumes")


def test_bound_path_is_shared_with_the_host_until_that_is_undone(
    cluster: Cluster, service: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[2]
    path = write_stack(tmp_path / "scan", {"services": {"web": service | {"volumes": ["./consume:/consume"]}}})
    inbox = path.parent / "consume"
    assert "is in no backup, and prevents moves" in compose(api, path, "up", "--bind=./consume")
    (inbox / "letter").write_text("dear")
    assert run_in(api, "scan-web", "cat /consume/letter") == "dear"
    assert "Nothing to change" in compose(api, path, "up", "web")
    assert f"mounts {inbox} of its host" in api.command("move", "scan", "--target=m3", check=False).stderr.decode()
    api.lxc("copy", "scan-web", "twin", "--target=m2")
    disks = api.get("/1.0/instances/twin")["devices"].values()
    assert [disk["readonly"] for disk in disks if disk.get("source") == str(inbox)] == ["true"]
    api.lxc("delete", "twin")
    compose(api, path, "down")
    assert "A stack runs on one member" in compose(cluster[1], path, "up", succeeds=False)
    compose(api, path, "run", "web", "mv", "/consume/letter", "/consume/read")
    assert (inbox / "read").exists()
    compose(api, path, "up")
    compose(api, path, "up", "--no-bind=consume")
    run_in(api, "scan-web", "rm /consume/read")
    assert "Nothing to change" in compose(api, path, "up")
    assert (inbox / "read").exists()
    compose(api, path, "down", "--volumes")


def on_terminal(api: Daemon, path: Path, answer: str, *argv: str) -> subprocess.CompletedProcess[str]:
    """Run a subcommand with a terminal as its input, on which an answer has been typed."""
    ours, theirs = pty.openpty()
    with open(ours, "wb", buffering=0) as keyboard, open(theirs, "rb") as terminal:
        keyboard.write(f"{answer}\n".encode())
        command = [str(LXD_NODE), "compose", f"--file={path}", *argv]
        environment = os.environ | {"LXD_DIR": str(api.directory)}
        return subprocess.run(command, stdin=terminal, capture_output=True, text=True, env=environment)


def test_directory_is_not_overwritten_if_its_service_starts_after_the_plan(
    cluster: Cluster, service: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    document = {"services": {"web": service | {"volumes": ["./data:/data"]}}}
    path = write_stack(tmp_path / "late", document, {"data/table": "local"})
    compose(api, path, "up")
    run_in(api, "late-web", "echo theirs | tee /data/table >/data/log")
    compose(api, path, "stop")
    ours, theirs = pty.openpty()
    command = [str(LXD_NODE), "compose", f"--file={path}", "up", "--overwrite-copy=data"]
    environment = os.environ | {"LXD_DIR": str(api.directory)}
    errors = tmp_path / "errors"
    with (
        open(theirs, "rb") as terminal,
        errors.open("wb") as stderr,
        subprocess.Popen(command, stdin=terminal, stderr=stderr, env=environment) as process,
        open(ours, "wb", buffering=0) as keyboard,
    ):
        within(60, "up asks for confirmation", lambda: "Apply this plan" in errors.read_text())
        api.lxc("start", "late-web")
        keyboard.write(b"y\n")
        within(60, "up has ended", lambda: process.poll() is not None)
    assert run_in(api, "late-web", "cat /data/*").split() == ["theirs", "theirs"]
    assert process.returncode == 1 and "late-web is running" in errors.read_text()
    compose(api, path, "down", "--volumes")


def test_paths_outside_of_the_directory_need_consent_once(
    cluster: Cluster, service: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    (tmp_path / "private.env").write_text("KEY=1")
    (tmp_path / "beside.env").symlink_to("private.env")
    path = write_stack(tmp_path / "nosy", {"services": {"web": service | {"env_file": "web.env"}}})
    (path.parent / "web.env").symlink_to("../private.env")
    for argv in (("up",), ("run", "web", "true")):
        assert f"out of the Compose file's directory, to {tmp_path}/private.env" in compose(
            api, path, *argv, succeeds=False
        )
    write_stack(path.parent, {"services": {"web": service | {"env_file": "../beside.env"}}})
    declined = on_terminal(api, path, "n", "run", "web", "true")
    assert (declined.returncode, declined.stdout) == (130, "")
    assert f"reads {tmp_path}/private.env" in declined.stderr
    assert on_terminal(api, path, "n", "up").returncode == 130
    assert not api.get("/1.0/instances?filter=name+eq+nosy-web")
    assert on_terminal(api, path, "y", "up").returncode == 0
    assert on_terminal(api, path, "n", "up").returncode == 0
    compose(api, path, "down", "--volumes")


def test_inline_configs_and_secrets(
    cluster: Cluster, service: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = cluster[1]
    monkeypatch.setenv("PATH", f"{compose_program(2).parent}:{os.environ['PATH']}")
    document = {
        "services": {"web": service | {"configs": ["plain", "empty"], "secrets": [{"source": "key", "uid": "33"}]}},
        "configs": {"plain": {"content": "${KEY} $$KEY "}, "empty": {"environment": "EMPTY"}},
        "secrets": {"key": {"environment": "KEY"}},
    }
    path = write_stack(tmp_path / "inline", document, {".env": "EMPTY="})
    assert "needs the variable KEY" in compose(api, path, "up", succeeds=False)
    for key in ("a$b", "c"):
        (path.parent / ".env").write_text(f"EMPTY=\nKEY='{key}'")
        compose(api, path, "up")
        seen = run_in(api, "inline-web", "stat -c %u:%a /run/secrets/key; cat /plain /empty /run/secrets/key")
        assert seen == f"33:444\n{key} $KEY {key}"
    assert "Nothing to change" in compose(api, path, "up")
    compose(api, path, "down")


def test_files_of_a_volume_are_not_reached_through_symlinks(cluster: Cluster, tmp_path: Path) -> None:
    api = cluster[1]
    volumes = "/1.0/storage-pools/default/volumes/custom"
    api.post(f"{volumes}?target=m2", {"name": "trap"})
    url = f"{volumes}/trap/files?path="
    (tmp_path / "key").write_text("of the host")
    api.call("POST", f"{url}real", b"", {"X-LXD-type": "directory"})
    for name, target in {"out": str(tmp_path), "in": "real", "key": f"{tmp_path}/key"}.items():
        api.call("POST", url + name, target.encode(), {"X-LXD-type": "symlink"})
    for path in ("out/key", "in/key", "../key", "real/../../key"):
        assert {api.request(method, url + path)[0] for method in ("GET", "POST", "DELETE")} <= {400, 404}
    assert api.request("GET", f"{url}key")[0] >= 400
    assert api.request("POST", f"{url}key", b"", {"X-LXD-write": "attributes", "X-LXD-mode": "0777"})[0] >= 400
    assert api.request("POST", f"{url}key", b"new", {"If-Match": "none"})[0] == 412
    api.call("POST", f"{url}key", b"new", {"X-LXD-write": "overwrite"})
    assert api.request("GET", f"{url}key")[2] == b"new"
    assert ((tmp_path / "key").read_text(), (tmp_path / "key").stat().st_mode & 0o111) == ("of the host", 0)
    api.delete(f"{volumes}/trap")
