"""The daily commands of an application's manual, with `lxd-node compose` in place of `docker compose`."""

import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.harness import failover
from tests.harness.application_runs import output, resolve, run_in
from tests.harness.compose import compose, write_stack
from tests.harness.daemons import Cluster, Daemon, within
from tests.harness.oci_images import entry, shell
from tests.harness.registry import Registry
from tests.harness.servers import PREFIX

pytestmark = pytest.mark.slow

Done = subprocess.CompletedProcess[bytes]


@pytest.fixture(scope="module")
def cluster(directory: Path, image: bytes) -> Iterator[Cluster]:
    with failover.failover_cluster(Cluster(directory / "c", 3, PREFIX + "d"), image, failover.PATIENT) as created:
        yield created


@pytest.fixture(scope="module")
def base(cluster_registry: Registry) -> dict[str, Any]:
    """A service that runs a web server."""
    cluster_registry.push("shell:1", shell())
    return {"image": f"{cluster_registry.address}/shell:1", "init": True}


def attempt(member: Daemon, path: Path, *argv: str, stdin: bytes = b"") -> Done:
    return member.command("compose", "-f", str(path), *argv, stdin=stdin, check=False)


def statuses(member: Daemon, path: Path) -> dict[str, str]:
    return {row["instance"]: row["status"] for row in json.loads(compose(member, path, "ps", "-a", "--format=json"))}


def one_offs(member: Daemon) -> list[dict[str, Any]]:
    return [instance for instance in member.get("/1.0/instances?recursion=1") if instance["ephemeral"]]


def test_commands_of_a_manual(cluster: Cluster, base: dict[str, Any], tmp_path: Path) -> None:
    api = cluster[1]
    check = {"test": "wget -qO- localhost", "interval": "1s"}
    after_db = {"db": {"condition": "service_healthy"}}
    web = base | {"depends_on": after_db, "user": "postgres", "working_dir": "/tmp", "volumes": ["data:/data"]}
    web |= {"environment": {"MODE": "${MODE}"}, "command": ["sh", "-c", "seq 5; exec sleep 600"]}
    services = {"db": base | {"healthcheck": check}, "web": web, "tool": base | {"profiles": ["tools"]}}
    path = write_stack(tmp_path / "wiki", {"services": services, "volumes": {"data": None}}, {"live.env": "MODE=live"})
    variables = f"--env-file={path.parent / 'live.env'}"

    # The first administrator is created before the application has ever run.
    script = "echo $MODE $(id -un) $PWD $(wget -qO- db) | tee /data/admin; echo warning >&2; cat; exit 3"
    done = attempt(api, path, variables, "run", "--rm", "web", "sh", "-c", script, stdin=b"\0\r\n")
    assert (done.returncode, done.stdout) == (3, b"live postgres /tmp shell\n\0\r\n"), done
    assert done.stderr.endswith(b"warning\n") and statuses(api, path) == {"wiki-db": "Running", "wiki-web": "Stopped"}

    compose(cluster[2], path, variables, "up", "-d", "web")
    assert (
        compose(api, path, "exec", "-T", "web", "sh", "-c", "cat /data/admin; id -un").split()[1::3] == ["postgres"] * 2
    )
    assert compose(api, path, "exec", "-u", "root", "-w", "/", "-e", "A=1", "web", "sh", "-c", "echo $A$PWD$HOME") == (
        "1//home/root\n"
    )
    assert compose(api, path, "logs", "--tail", "2", "web") == "web | 4\nweb | 5\n"
    assert compose(api, path, "--profile=tools", "config", "--services").split() == ["db", "tool", "web"]
    assert "MODE: live" in compose(api, path, variables, "config")
    [listed] = json.loads(api.command("compose", "ls", "--format=json").stdout)
    assert (listed["name"], listed["status"]) == ("wiki", "running (2)")

    compose(api, path, "down", "web")
    assert [name for name, status in statuses(api, path).items() if status == "Running"] == ["wiki-db"]
    compose(api, path, "stop")
    assert "Running" not in statuses(api, path).values()
    assert "is not running" in compose(api, path, "exec", "web", "true", succeeds=False)
    api.command("compose", "-p", "wiki", "start", "web")
    assert api.get("/1.0/instances/wiki-db/state")["health"]["status"] == "healthy"
    compose(api, path, "restart", "web")
    assert output(api, "wiki-web").split().count("5") == 3

    api.lxc("config", "set", "wiki-web", "user.compose.service=web\x1b]52;c;aWQK\x07")  # This would set the clipboard.
    printed = api.command("compose", "logs", "--name=wiki").stdout
    assert b" | 5" in printed and b"\x1b" not in printed
    compose(api, path, "down", "--volumes")


def test_backup_service_reads_live_data_and_keeps_its_dumps(
    cluster: Cluster, base: dict[str, Any], tmp_path: Path
) -> None:
    api = cluster[1]
    backup = base | {"profiles": ["tools"], "volumes": ["./data:/source:ro", "./dumps:/dumps"]}
    path = write_stack(tmp_path / "job", {"services": {"db": base | {"volumes": ["./data/db:/db"]}, "backup": backup}})
    compose(api, path, "up", "--protect")
    run_in(api, "job-db", "echo live >/db/rows")
    assert b"./dumps" in attempt(api, path, "run", "--rm", "backup", "cp", "/source/db/rows", "/dumps").stderr
    assert "no service mounts" not in compose(api, path, "up")
    location = api.get("/1.0/instances/job-db")["location"]
    api.command("move", "job", "--target", next(member.name for member in cluster.members if member.name != location))
    assert compose(api, path, "run", "--rm", "backup", "cat", "/dumps/rows") == "live\n"
    assert statuses(api, path) == {"job-backup": "Stopped", "job-db": "Running"}
    compose(api, path, "down")
    assert "until backup has run again" in compose(api, path, "up")
    compose(api, path, "down", "--volumes")


def test_up_waits_for_a_service_that_keeps_restarting(cluster: Cluster, base: dict[str, Any], tmp_path: Path) -> None:
    crashing = base | {"restart": "always", "command": ["false"]}
    path = write_stack(tmp_path / "loop", {"services": {"web": crashing}})
    assert "has exited with status 1" in compose(cluster[1], path, "up", succeeds=False)
    compose(cluster[1], path, "stop")
    assert statuses(cluster[1], path) == {"loop-web": "Exited (1)"}
    assert "has exited with status 1" in compose(cluster[1], path, "start", succeeds=False)
    write_stack(path.parent, {"services": {"web": base | {"restart": "always"}}})
    compose(cluster[1], path, "up")
    assert statuses(cluster[1], path) == {"loop-web": "Running"}
    compose(cluster[1], path, "down")


def test_image_and_settings_change_and_return_together(
    cluster: Cluster, cluster_registry: Registry, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    api = cluster[1]

    def version(number: int, option: str) -> bytes:
        return f'#!/bin/sh\necho {number}$1 >>/data/starts\n[ "$1" = "{option}" ] && exec sleep 600\n'.encode()

    def write(reference: str, *options: str) -> Path:
        check = {"test": "sleep 1", "interval": "1s"}
        web = {"image": reference, "init": True, "command": ["sh", "/server", *options], "healthcheck": check}
        return write_stack(tmp_path / "app", {"services": {"web": web | {"volumes": ["/data"]}}})

    name = f"{cluster_registry.address}/app"
    second = shell().with_files({"server": version(2, "+")}, entry("new")).with_config(Volumes={"/new": {}})
    cluster_registry.push("app:1", shell().with_files({"server": version(1, "")}))
    cluster_registry.push("app:2", second)
    compose(api, write(f"{name}:1"), "up")
    path = write(f"{name}:2", "wrong")
    assert "updates web" in compose(api, path, "pull", "web")
    api.command("registry", "logout", cluster_registry.address)  # Its certificate is no longer trusted.
    request.addfinalizer(lambda: cluster_registry.login(api))
    compose(api, path, "pull", succeeds=False)

    assert "It has its old image" in compose(api, path, "up", succeeds=False)
    assert run_in(api, "app-web", "cat /data/starts").split() == ["1", "2wrong", "1"]
    compose(api, write(f"{name}:2", "+"), "up")
    assert run_in(api, "app-web", "grep -qw /new /proc/mounts; cat /data/starts").split() == ["1", "2wrong", "1", "2+"]
    assert "Nothing to change" in compose(api, path, "up")
    compose(api, path, "down", "--volumes")
    compose(api, path, "up")
    compose(api, path, "down", "--volumes")


@contextmanager
def writing_one_off(member: Daemon, path: Path) -> Iterator[Future[Done]]:
    """Run a one-off that appends to a volume until it is killed. The block must bring that about."""
    script = "while echo x >>/data/written; do sleep 0.05; done"
    with ThreadPoolExecutor() as threads:
        running = threads.submit(attempt, member, path, "run", "--rm", "web", "sh", "-c", script)
        try:
            within(60, "it writes", lambda: running.done() or run_in(member, "safe-web", "cat /data/written || true"))
            assert not running.done(), running.result()
            yield running
        finally:
            for one_off in () if running.done() else one_offs(member):
                member.lxc("stop", "--force", one_off["name"])


@pytest.mark.parametrize("event", ["move", "handover", "evacuation", "crash"])
def test_one_off_leaves_a_stack_protected_and_ends_when_that_leaves(
    cluster: Cluster, base: dict[str, Any], tmp_path: Path, event: str
) -> None:
    document = {"services": {"web": base | {"volumes": ["data:/data"]}}, "volumes": {"data": None}}
    path = write_stack(tmp_path / "safe", document)
    compose(cluster[1], path, "up", "--protect")
    location = cluster[1].get("/1.0/instances/safe-web")["location"]
    [owner] = (member for member in cluster.members if member.name == location)
    api = next(member for member in cluster.members if member is not owner)

    with writing_one_off(api, path) as running:
        [one_off] = one_offs(api)
        assert one_off["location"] == owner.name and statuses(api, path)[one_off["name"]] == "Running"
        assert resolve(api, one_off["name"], "web") == resolve(api, one_off["name"], "safe-web")
        assert not failover.wait_protected(api, "safe-web").get("group")
        assert "Nothing to change" in compose(api, path, "up")
        if event == "move":
            api.command("move", "safe", "--target", api.name)
        elif event == "handover":
            api.command("failover", "force", "safe-web", "--yes")
        elif event == "evacuation":
            api.lxc("cluster", "evacuate", "--force", owner.name)
            api.lxc("cluster", "restore", "--force", owner.name)
        else:
            api.command("failover", "replicate", "safe-web")
            failover.change_lease(api, owner, failover.THRESHOLD)
            failover.power_off(owner)
            within(90, "the failover", lambda: api.get("/1.0/instances/safe-web")["location"] != owner.name)
            owner.start().wait_ready()
            failover.set_threshold(api, failover.PATIENT)
        assert running.result().returncode
        assert event == "crash" or b"because the stack was moved" in running.result().stderr

    within(30, "the one-off is deleted", lambda: not one_offs(api))
    within(30, "the service has the data", lambda: run_in(api, "safe-web", "cat /data/written"))
    failover.wait_protected(api, "safe-web")
    assert event == "crash" or not failover.diverged_data(api)
    compose(api, path, "down", "--volumes")
    failover.discard_diverged(api)
