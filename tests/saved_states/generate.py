"""Fill a cluster with many kinds of data, and save its state directories. `scripts/save-state` runs this file.

This file is a test so that it gets the ID ranges of the other tests. pytest does not collect the file by itself.
Nothing that it creates may expire or be due within a century, or the archive would stop passing one day.
"""

import base64
import json
import shutil
import signal
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

from lxdnode.node.instances.lxc.handle import ContainerPaths
from lxdnode.node.version import VERSION
from scripts.lib import busybox
from tests.harness import accounts, failover, offsite
from tests.harness.certificates import pair_expiring_in
from tests.harness.daemons import Cluster, Daemon, processes_of, scaled_timeout, within
from tests.harness.external_addresses import wait_status
from tests.harness.namespaces import run
from tests.harness.oci_images import layer, shell
from tests.harness.power import cut_power
from tests.harness.programs import patched_daemon
from tests.harness.programs.saved_states import prepare_for_saving
from tests.harness.registry import running_registry
from tests.harness.restricted import Client
from tests.harness.saved_states import (
    EXPORT_INDEXES,
    INVITATION,
    RESPONSES,
    ROOT,
    RUNNING,
    SAVED_STATES,
    SUFFIX,
    read_export_indexes,
    start_with_busybox,
    stopped_cluster,
)
from tests.harness.servers import BRIDGE, POOL, PROFILE

CENTURY_DAYS = 36500
FAR_FUTURE = "2200-01-01T00:00:00Z"
MAX_SIZE = 2 << 20
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
ADDRESS = "10.94.0.100"

_LISTS = (
    "auth/grants",
    "auth/groups",
    "auth/identities",
    "auth/identity-provider-groups",
    "backup-targets",
    "certificates",
    "cluster/groups",
    "cluster/members",
    "images",
    "images/aliases",
    "instances",
    "instances/db/snapshots",
    "instances/web/backups",
    "instances/web/snapshots",
    "network-acls",
    "networks/front/forwards",
    "networks/front/load-balancers",
    "notification-channels",
    "placement-groups",
    "profiles",
    "projects",
    "registries",
    "storage-pools",
    "storage-pools/default/volumes/custom/data/backups",
    "storage-pools/default/volumes/custom/data/snapshots",
    "storage-volumes",
    "trash",
)
URLS = (
    *(f"/1.0/{path}?recursion=1" for path in _LISTS),
    "/1.0",
    "/1.0/diverged-data",
    "/1.0/instances?recursion=1&project=team",
    "/1.0/networks/front",
    "/1.0/networks/lxdbr0",
    "/1.0/offsite-backups?recursion=1&name=web",
    "/1.0/profiles?recursion=1&project=team",
    "/1.0/storage-pools/fast?target=m2",
)
_CHANGING = {
    "/1.0": ("api_extensions", "environment"),
    "/1.0/cluster/members?recursion=1": ("clock_skew", "heartbeat_age", "database", "role", "roles", "version"),
    "/1.0/networks/front/forwards?recursion=1": ("location",),
    "/1.0/networks/front/load-balancers?recursion=1": ("location",),
    "/1.0/notification-channels?recursion=1": ("error", "status"),
}
"""The fields that change with a restart or an upgrade, by URL. They are left out of the saved responses."""


def test_save_state(tmp_path: Path) -> None:
    assert socket.gethostname() == "saved-state", "run scripts/save-state"
    with stopped_cluster() as cluster:
        for member in cluster.members:
            member.program = patched_daemon(prepare_for_saving)
        cluster.start().form(storage_pools=[POOL], networks=[BRIDGE], profiles=[PROFILE])
        api = cluster[1]
        pool = {"name": "fast", "driver": "btrfs"}
        for member in cluster.members:
            api.post(f"/1.0/storage-pools?target={member.name}", pool | {"config": {"size": "1GiB"}})
        api.post("/1.0/storage-pools", pool)
        _add_settings(api)
        _add_network(api)
        _add_access(api)
        _add_instances(api)
        _add_addresses(api)
        _add_application(api, tmp_path)
        _add_protected_instance(api)
        _fail_over(cluster)
        offsite.add_target(api, "vault", ROOT / "vault")
        api.post(offsite.BACKUPS, {"name": "web"})
        within(90, "the configuration has a backup", lambda: offsite.backups_of(api, "configuration"))
        (ROOT / RESPONSES).write_text(json.dumps(_responses(api), indent=1))
        (ROOT / EXPORT_INDEXES).write_text(json.dumps(read_export_indexes(ROOT), indent=1))
        _stop_as_for_upgrade(cluster)
        _write_archive(SAVED_STATES / f"{VERSION}{SUFFIX}")


def _add_settings(api: Daemon) -> None:
    config = {
        "cluster.healing_threshold": str(failover.PATIENT),
        "cluster.history_days": str(CENTURY_DAYS),
        "cluster.join_token_expiry": f"{CENTURY_DAYS}d",
        "trash.retention": f"{CENTURY_DAYS}d",
    }
    api.patch("/1.0", {"config": config})
    api.post("/1.0/projects", {"name": "team", "description": "A team", "config": {"limits.instances": "5"}})
    api.put("/1.0/profiles/default?project=team", {"devices": {"root": PROFILE["devices"]["root"]}})
    api.post("/1.0/profiles", {"name": "small", "description": "Small", "config": {"limits.processes": "500"}})
    api.post("/1.0/cluster/groups", {"name": "rack", "description": "A rack", "members": ["m1", "m2"]})
    api.patch("/1.0/cluster/members/m2", {"description": "The second", "config": {"user.rack": "1"}})
    api.post("/1.0/placement-groups", {"name": "apart", "config": {"policy": "spread", "rigor": "strict"}})
    webhook = {"webhook.url": "http://127.0.0.1:9/hook"}
    api.post("/1.0/notification-channels", {"name": "chat", "type": "webhook", "config": webhook})
    mail = {"smtp.host": "127.0.0.1", "email.from": "a@example.com", "email.to": "b@example.com"}
    api.post("/1.0/notification-channels", {"name": "mail", "type": "email", "config": mail})


def _add_network(api: Daemon) -> None:
    rule = {"action": "allow", "state": "enabled", "protocol": "tcp", "destination_port": "80"}
    api.post("/1.0/network-acls", {"name": "http", "ingress": [rule]})
    config = {
        "ipv4.address": "10.96.0.1/24",
        "ipv6.address": "fd96::1/64",
        "security.acls": "http",
        "stack.name": "shop",
    }
    api.post("/1.0/networks", {"name": "front", "type": "overlay", "description": "Front", "config": config})


def _add_addresses(api: Daemon) -> None:
    port = {"protocol": "tcp", "listen_port": "80"}
    bound = {"protocol": "tcp", "listen_port": "443", "target_instance": "web"}
    forward = {"listen_address": ADDRESS, "ports": [port | {"target_address": "10.96.0.10"}, bound]}
    api.post("/1.0/networks/front/forwards", forward)
    balancer = {
        "listen_address": "10.94.0.101",
        "backends": [{"name": "first", "target_address": "10.96.0.10"}],
        "ports": [port | {"target_backend": ["first"]}],
    }
    api.post("/1.0/networks/front/load-balancers", balancer)


def _add_access(api: Daemon) -> None:
    for kind, projects in (("client", ["team"]), ("metrics", [])):
        certificate = base64.b64encode(pair_expiring_in(CENTURY_DAYS).der).decode()
        body = {"name": kind, "type": kind, "restricted": bool(projects), "projects": projects}
        api.post("/1.0/certificates", body | {"certificate": certificate})
    api.request("POST", "/1.0/certificates", {"name": "laptop", "type": "client", "token": True})
    api.join_token("m4")
    permission = {"entity_type": "project", "url": "/1.0/projects/team", "entitlement": "operator"}
    api.post("/1.0/auth/groups", {"name": "staff", "permissions": [permission]})
    api.post("/1.0/auth/identity-provider-groups", {"name": "employees", "groups": ["staff"]})
    _add_account(api, {"name": "ann", "role": "admin"}, totp_key=accounts.TOTP_KEY, code=accounts.totp_code())
    _add_account(api, {"name": "bob", "role": "viewer", "project": "team"})
    (ROOT / INVITATION).write_text(_invite(api, {"name": "eve", "role": "viewer"}))


def _invite(api: Daemon, invitation: dict[str, str]) -> str:
    return str(api.post("/1.0/auth/invitations", invitation)["path"].partition("=")[2])


def _add_account(api: Daemon, invitation: dict[str, str], **second_factor: str) -> None:
    body = {"token": _invite(api, invitation), "password": accounts.PASSWORD, **second_factor}
    Client().call(api, "POST", "/1.0/auth/invitations/accept", body)


def _add_instances(api: Daemon) -> None:
    parts = busybox.assemble(busybox.find_busybox())
    files = tuple(replace(file, content=b"") if file.path == "bin/busybox" else file for file in parts.root)
    image = api.call("POST", "/1.0/images", busybox.unified(replace(parts, root=files)))
    api.post("/1.0/images/aliases", {"name": "bb", "target": image["metadata"]["fingerprint"]})
    # The scheduler records its position even for this schedule, which never becomes due.
    schedule = {"snapshots.schedule": "@never"}
    api.post(f"{VOLUMES}?target=m1", {"name": "data", "description": "Uploads", "config": schedule})
    devices = {
        "data": {"type": "disk", "pool": "default", "source": "data", "path": "/mnt"},
        "eth0": {"type": "nic", "network": "front", "ipv4.address": "10.96.0.10", "dns.aliases": "www"},
    }
    config = {"stack.name": "shop", "user.note": "saved", "snapshots.schedule.stopped": "true", **schedule}
    _create(api, "web", "m1", description="Web", profiles=["default", "small"], config=config, devices=devices)
    start_with_busybox(api, "web")
    api.lxc("exec", "web", "--", "sh", "-c", "echo -n first >/root/note; echo -n upload >/mnt/note")
    _save_runtime_files_and_stop(api, "web")
    api.post("/1.0/instances/web/snapshots", {"name": "first", "expires_at": FAR_FUTURE})
    _write(api, "web", "/root/note", "second")
    api.post("/1.0/instances/web/backups", {"name": "export", "expires_at": FAR_FUTURE})
    api.post(f"{VOLUMES}/data/snapshots", {"name": "first", "expires_at": FAR_FUTURE})
    api.post(f"{VOLUMES}/data/backups", {"name": "export", "expires_at": FAR_FUTURE})

    _create(api, "old", "m3", config={"placement.group": "apart"})
    _write(api, "old", "/root/note", "deleted")
    api.delete("/1.0/instances/old")
    api.post("/1.0/instances?project=team", {"name": "empty", "source": {"type": "none"}})


def _add_application(api: Daemon, directory: Path) -> None:
    image = replace(shell(), layers=(layer({"bin/busybox": "", "www/index.html": "application"}),))
    with running_registry(directory, api) as registry:
        registry.push("app:1", image.with_config(Cmd=["/bin/busybox", "httpd", "-f", "-h", "/www"]))
        _create(api, "app", "m1", source=registry.source("app:1"), config={"stack.name": "shop"})
    start_with_busybox(api, "app")
    _save_runtime_files_and_stop(api, "app")


def _save_runtime_files_and_stop(api: Daemon, name: str) -> None:
    """Copy the files with which a new daemon reattaches to a container. Then stop it, and empty its busybox."""
    paths = ContainerPaths(api.directory, name)
    for file in (paths.applied, paths.attached_devices, paths.interfaces, paths.main_process):
        if file.exists():
            copy = ROOT / RUNNING / file.relative_to(api.directory)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
    api.put(f"/1.0/instances/{name}/state", {"action": "stop", "force": True})
    _write(api, name, "/bin/busybox", "")


def _add_protected_instance(api: Daemon) -> None:
    api.post("/1.0/storage-pools/fast/volumes/custom?target=m2", {"name": "tables"})
    devices = {
        "root": {"type": "disk", "pool": "fast", "path": "/"},
        "tables": {"type": "disk", "pool": "fast", "source": "tables", "path": "/mnt"},
    }
    _create(api, "db", "m2", devices=devices)
    _write(api, "db", "/root/note", "replicated")
    api.post("/1.0/instances/db/snapshots", {"name": "first"})
    config = {"cluster.failover": "true", "cluster.failover.standby": "m3", "cluster.failover.interval": "3600"}
    api.patch("/1.0/instances/db", {"config": config})
    failover.wait_protected(api, "db", 60)


def _fail_over(cluster: Cluster) -> None:
    """Let db fail over from m2 to m3, so that m2 has diverged data and the new replica."""
    api = cluster[1]
    _write(api, "db", "/root/note", "diverged")
    run("sync", "--file-system", str(cluster[2].mounted / "storage-pools/fast"))
    failover.shorten_lease(api, cluster[2])
    failover.power_off(cluster[2])
    within(90, "db is on m3", lambda: api.get("/1.0/instances/db")["location"] == "m3")
    failover.set_threshold(api, failover.PATIENT)
    cluster[2].start().wait_ready()
    failover.wait_set_aside(api)
    api.patch("/1.0/instances/db", {"config": {"cluster.failover.standby": "m2"}})
    failover.wait_protected(api, "db", 60)
    wait_status(api, ADDRESS, "Protected")


def _create(api: Daemon, name: str, member: str, **fields: object) -> None:
    api.post(f"/1.0/instances?target={member}", {"name": name, "source": {"type": "image", "alias": "bb"}, **fields})


def _write(api: Daemon, instance: str, path: str, text: str) -> None:
    api.post(f"/1.0/instances/{instance}/files?path={path}", text.encode())


def _responses(api: Daemon) -> dict[str, Any]:
    responses = {url: api.get(url) for url in URLS}
    assert [url for url, response in responses.items() if not response] == []
    for url, fields in _CHANGING.items():
        for item in responses[url] if isinstance(responses[url], list) else [responses[url]]:
            for field in fields:
                item.pop(field, None)
    # The oldest entries, because a daemon adds new ones when it starts.
    history = "/internal/history?since=0&limit=40"
    return responses | {history: {"entries": api.get(history)["entries"]}}


def _stop_as_for_upgrade(cluster: Cluster) -> None:
    for member in cluster.members:
        member.signal(signal.SIGTERM)
    for member in cluster.members:
        assert member.process is not None
        member.process.wait(scaled_timeout(30))
        cut_power(member, failover.fence_processes(member))
        assert not processes_of(member.directory)
        assert list(member.directory.glob("raft/snapshot*")), "no Raft snapshot was written"
    within(30, "the btrfs pools are unmounted", lambda: str(ROOT) not in run("losetup", "--list"))


def _write_archive(archive: Path) -> None:
    for disk in ROOT.glob("*/disks/*"):
        run("fallocate", "--dig-holes", str(disk))
    # Logs name the host's paths and kernel. The daemon recreates the other files.
    left_out = ("./m?.log", "./m?.conf", "./m?/logs/*", "./m?/backup-cache", "./m?/reserve")
    options = ["--sparse", "--xattrs", "--xattrs-include=*", "--numeric-owner", "--sort=name"]
    options += [f"--exclude={pattern}" for pattern in left_out]
    run("tar", "--create", "--xz", f"--file={archive}", f"--directory={ROOT}", *options, ".")
    assert archive.stat().st_size <= MAX_SIZE
