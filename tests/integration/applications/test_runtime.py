"""The process, network, disks, log and restarts of application containers on one server."""

import os
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from lxdnode.node.cli import client as api_client
from lxdnode.node.cli.compose.model import SERVICE, Owner
from lxdnode.node.cli.compose.project import Project
from tests.harness.application_runs import (
    addresses,
    change_state,
    create,
    launch,
    run_in,
    script,
    wait_for_exit,
    wait_for_name,
    wait_for_output,
)
from tests.harness.bridges import inside
from tests.harness.console_client import Client
from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.oci_images import entry, shell, static
from tests.harness.projects import delete_containers
from tests.harness.registry import Registry
from tests.harness.servers import PROFILE

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
IDLE = "echo ready; while :; do sleep 1000 & wait; done"


@pytest.fixture(autouse=True)
def _clean_up(server: Daemon) -> Iterator[None]:
    yield
    delete_containers(server, "default")


def volume(source: str, path: str, keys: dict[str, str] | None = None) -> dict[str, str]:
    return {"type": "disk", "pool": "default", "source": source, "path": path, **(keys or {})}


def power(server: Daemon, name: str) -> str:
    return str(server.get(f"/1.0/instances/{name}")["config"]["volatile.last_state.power"])


@pytest.mark.extension("instance_oci_entrypoint")
def test_keys_override_the_defaults_of_the_image(server: Daemon, registry: Registry) -> None:
    text = 'trap "exit 7" USR1\necho "$(id -u) $(id -G) $PWD $HOME $A $B [$0]" >/dev/stdout\n' + IDLE
    image = (
        shell()
        .with_files({"etc/group": "extra:x:50:postgres\n"})
        .with_config(
            Entrypoint=["sh", "-c", text],
            Cmd=["it's"],
            User="postgres",
            WorkingDir="/new/dir",
            Env=["A=a", "B=b"],
            StopSignal="SIGUSR1",
            Volumes={"/var/state": {}},
        )
    )
    launch(server, registry, "app", image, config={"environment.B": "two\nlines"})
    assert wait_for_output(server, "app", "ready") == "999 999 50 /new/dir /home/postgres a two\nlines [it's]\nready\n"
    config = server.get("/1.0/instances/app")["config"]
    assert config["volatile.container.oci"] == "true"
    assert not {"oci.entrypoint", "environment.A"} & config.keys()
    assert run_in(server, "app", "echo $(id -u) $A $PWD $(stat -c %u /var/state)") == "0 a /new/dir 999"
    assert server.lxc("exec", "--cwd", "/tmp", "app", "pwd").stdout == b"/tmp\n"
    run_in(server, "app", "su www-data -c 'echo other >/proc/1/fd/1'; grep -q '^0' /proc/sys/net/ipv4/ping_group_range")
    wait_for_output(server, "app", "other")
    change_state(server, "app", "stop")
    wait_for_exit(server, "app", 7)

    keys = script(f"echo $(id -u) $(id -G) $PWD $$ $0 ${{E+set}}$E >/proc/1/fd/1; {IDLE}")
    keys["oci.empty_variables"] = "E"
    keys |= {"oci.uid": "5", "oci.gid": "6", "oci.cwd": "/tmp", "oci.command": "argument", "oci.init": "false"}
    server.patch("/1.0/instances/app", {"config": keys})
    change_state(server, "app", "start")
    assert wait_for_output(server, "app", "ready", 2).endswith("\n5 6 /tmp 1 argument set\nready\n")
    server.lxc("stop", "--force", "app")
    wait_for_exit(server, "app", 137)


def test_single_program_serves_from_a_read_only_root(server: Daemon, registry: Registry) -> None:
    launch(server, registry, "alone", static(), devices={"root": PROFILE["devices"]["root"] | {"readonly": "true"}})
    (address,) = addresses(server, "alone")
    curl = ["curl", "-s", "--noproxy", "*", "--retry", "9", "--retry-connrefused", address]
    assert inside(server, *curl) == "static"
    launch(server, registry, "client", config=script("wget -qO- alone; echo; hostname -i; cat /etc/hostname"))
    page, own, name = wait_for_exit(server, "client").split()
    assert (page, own[:8], name) == ("static", "10.95.0.", "client")


@pytest.mark.slow
def test_aliases_on_a_bridge(server: Daemon, registry: Registry) -> None:
    for name, aliases in (("one", "my_db,db.default.internal"), ("two", "My_DB")):
        nic = {"type": "nic", "network": "lxdbr0", "dns.aliases": aliases}
        launch(server, registry, name, config=script(IDLE) | {"stack.name": "pair"}, devices={"eth0": nic})
    one = set(addresses(server, "one"))
    two = set(addresses(server, "two"))
    for name, expected in {"my_db": one | two, "my_db.lxd": one | two, "db.default.internal": one}.items():
        wait_for_name(server, "two", name, expected)
    with pytest.raises(ApiError, match='belongs to instance "two"'):
        server.patch("/1.0/instances/one", {"devices": {"eth0": nic | {"dns.aliases": "two"}}})
    server.lxc("config", "device", "set", "one", "eth0", "dns.aliases=other")
    wait_for_name(server, "two", "other", one)
    wait_for_name(server, "two", "my_db", two)
    with pytest.raises(ApiError, match="could hide a public name"):
        server.patch("/1.0/instances/one", {"devices": {"eth0": nic | {"dns.aliases": "deb.debian.org"}}})
    server.lxc("delete", "--force", "one")
    wait_for_name(server, "two", "other", set())


@pytest.mark.slow
def test_launch_publishes_a_port_and_cleans_up_after_a_failure(server: Daemon, registry: Registry) -> None:
    registry.push("run:1", shell().with_config(Entrypoint=["sh", "-c"], Cmd=["exit 9"]))
    server.post(VOLUMES, {"name": "old"})
    command = ("launch", f"{registry.address}/run:1", "app", "--publish=8071:80", "-v", "old:/old:ro", "-v", "new:/new")
    server.lxc("config", "set", "trash.retention=1d")
    try:
        failed = server.command(*command, "-e", "A=a b", "--", 'echo "no $A"; exit 3', check=False)
        assert server.get("/1.0/trash") == []
    finally:
        server.lxc("config", "unset", "trash.retention")
    assert failed.returncode == 1
    assert b"app exited at once with status 3, and was not kept. Its last output:\n  no a b" in failed.stderr
    assert server.get("/1.0/instances") == []
    assert {"old", "new"} & {volume["name"] for volume in server.get(f"{VOLUMES}?recursion=1")} == {"old"}

    server.command(*command, "echo page >/new/index.html; exec httpd -fv -h /new")
    curl = ["curl", "-s", "--noproxy", "*", "--retry", "9", "--retry-all-errors", "127.0.0.1:8071"]
    assert inside(server, *curl).strip() == "page"
    # A server must not take an outside client for a local one.
    assert addresses(server, "app")[0] in wait_for_output(server, "app", "response:200")


@pytest.mark.release
def test_launch_reports_an_early_exit_with_restarts_or_success(server: Daemon, registry: Registry) -> None:
    registry.push("job:1", shell().with_config(Entrypoint=["sh", "-c"]))
    command = ("launch", f"{registry.address}/job:1", "job")
    assert b"with status 4" in server.command(*command, "-c", "boot.autorestart=true", "exit 4", check=False).stderr
    assert b"not in a cluster" in server.command(*command, "--protect", check=False).stderr
    assert b"write: --publish 80:80" in server.command(*command, "-p", "80:80", check=False).stderr
    assert b"status 0. Its last output:\n  done" in server.command(*command, "echo done").stdout
    assert server.command(*command, "true", check=False).returncode == 1
    assert server.get("/1.0/instances") == ["/1.0/instances/job"]


@pytest.mark.release
def test_system_container_is_restarted_unless_it_was_stopped(server: Daemon, fingerprint: str) -> None:
    server.lxc("launch", fingerprint, "system", "--ephemeral", "-c", "boot.autorestart=true")
    url = "/1.0/instances/system"
    started = server.get(url)["last_used_at"]
    os.kill(server.get(f"{url}/state")["pid"], signal.SIGKILL)
    within(60, "it runs again", lambda: server.get(url)["last_used_at"] != started)
    change_state(server, "system", "stop")
    assert server.get("/1.0/instances") == []


@pytest.mark.release
def test_init_system_is_pid_1_also_if_privileged(server: Daemon, registry: Registry) -> None:
    image = shell().with_files({"init": f"#!/bin/sh\ntrap 'exit 4' TERM; echo $$; {IDLE}"}).with_config(Cmd=["/init"])
    launch(server, registry, "own", image, config={"security.privileged": "true"})
    assert wait_for_output(server, "own", "ready") == "1\nready\n"
    change_state(server, "own", "stop")
    wait_for_exit(server, "own", 4)


@pytest.mark.release
def test_script_that_starts_s6_is_pid_1(server: Daemon, registry: Registry) -> None:
    image = shell().with_files({}, entry("package/admin/s6-overlay")).with_config(Cmd=["sh", "-c", "echo $$"])
    launch(server, registry, "wrapped", image)
    assert wait_for_output(server, "wrapped", "\n") == "1\n"


@pytest.mark.release
def test_console_sends_no_signals(server: Daemon, registry: Registry) -> None:
    text = f"trap 'exit 1' WINCH INT; exec <>/dev/console; echo reading; read line; echo got $line; {IDLE}"
    launch(server, registry, "watched", config=script(text))
    wait_for_output(server, "watched", "reading")
    client = Client(server, "watched")
    try:
        client.read_until(b"To detach from the console")
        within(60, "the size is set", lambda: run_in(server, "watched", "stty size </dev/console || true") == "33 99")
        client.type(b"\x03words\r")
        wait_for_output(server, "watched", "got words")
    finally:
        client.close()
    change_state(server, "watched", "stop")
    wait_for_exit(server, "watched", 143)


@pytest.mark.release
def test_dropped_privileges_suffice_for_the_log_and_a_volume_in_var_run(server: Daemon, registry: Registry) -> None:
    image = shell().with_files({}, entry("var/run", tarfile.SYMTYPE, linkname="/run"), entry("run/db", uid=999))
    keys = script(
        f"su postgres -c 'touch /var/run/db/lock && echo logged >/dev/stderr && echo too >/proc/1/fd/2'; {IDLE}"
    )
    server.post(VOLUMES, {"name": "sockets"})
    launch(server, registry, "dropper", image, config=keys, devices={"run": volume("sockets", "/var/run/db")})
    assert wait_for_output(server, "dropper", "ready") == "logged\ntoo\nready\n"
    run_in(server, "dropper", "[ $(stat -Lc %d /proc/1/fd/1) = $(stat -c %d /dev/pts) ]")  # Not for the host's users.
    server.lxc("config", "device", "remove", "dropper", "run")
    run_in(server, "dropper", "test ! -e /run/db/lock")


@pytest.mark.release
def test_failed_start_names_the_cause_and_leaves_nothing(server: Daemon, registry: Registry) -> None:
    create(server, registry, "bad")
    for config, message in {
        "{}": "no entry point",
        '{"Cmd": ["nothing"]}': 'no executable file "nothing"',
        '{"Entrypoint": [""], "Cmd": ["nothing"]}': 'no executable file "nothing"',
        '{"Cmd": ["sh"], "User": "joe"}': 'user "joe" does not exist',
        '{"Cmd": ["sh"], "User": "4294967296"}': "4294967296",
        '{"Cmd": ["sh"], "StopSignal": "X"}': "unknown stop signal",
    }.items():
        server.patch("/1.0/instances/bad", {"config": {"image.oci.config": config}})
        with pytest.raises(ApiError, match=message):
            change_state(server, "bad", "start")
        assert server.get("/1.0/instances/bad/state")["status"] == "Stopped"
        assert not (server.directory / "devices/bad/application").exists()


@pytest.mark.release
def test_settings_that_cannot_apply_are_refused(server: Daemon, registry: Registry) -> None:
    create(server, registry, "app")
    server.post("/1.0/instances", {"name": "system", "source": {"type": "none"}})
    nic = PROFILE["devices"]["eth0"]
    cases: list[tuple[str, dict[str, Any], str]] = [
        ("system", {"config": {"oci.uid": "1"}}, "only to application"),
        ("system", {"devices": {"d": volume("whole", "/d", {"initial.copy": "true"})}}, "only to application"),
        ("system", {"devices": {"eth0": nic | {"ipv4.address": "10.95.0.9/24"}}}, "ipv4.address"),
        ("app", {"config": {"oci.entrypoint": "'open"}}, "quotation"),
        ("app", {"config": {"image.oci.config": "[]"}}, "image.oci.config"),
        ("app", {"devices": {"eth0": nic | {"ipv4.address": "10.95.0.9/33"}}}, "ADDRESS/PREFIX"),
        ("app", {"devices": {"eth0": nic | {"ipv4.address": "10.1.0.9/24"}}}, "not within"),
        ("app", {"devices": {"eth0": nic | {"ipv4.gateway": "10.95.0.1"}}}, "no effect"),
        ("app", {"devices": {"d": {"type": "disk", "source": "tmpfs-overlay:", "path": "/d"}}}, "not supported"),
        ("app", {"devices": {"d": volume("whole", "/d", {"initial.uid": "1"})}}, "no effect"),
        (
            "app",
            {"devices": {"d": {"type": "disk", "source": "tmpfs:", "path": "/d", "initial.copy": "true"}}},
            "no effect",
        ),
    ]
    for name, change, message in cases:
        with pytest.raises(ApiError, match=message):
            server.patch(f"/1.0/instances/{name}", change)


@pytest.mark.slow
@pytest.mark.extension("oci_network_config")
def test_static_addresses_and_resolver(server: Daemon, registry: Registry) -> None:
    server.post(
        "/1.0/networks", {"name": "dual", "config": {"ipv4.address": "10.7.0.1/24", "ipv6.address": "fd07::1/64"}}
    )
    nic = {"type": "nic", "network": "dual", "name": "eth0", "security.ipv4_filtering": "true"}
    fixed = {"ipv4.address": "10.7.0.9/25", "ipv4.gateway": "10.7.0.2", "ipv6.address": "fd07::9/64"}
    keys = {"oci.dns.nameservers": "10.7.0.53", "oci.dns.domain": "a.test", "oci.dns.search": "b.test"}
    keys |= script(f"ip address; ip route; ip -6 route; cat /etc/resolv.conf; {IDLE}")
    launch(server, registry, "fixed", config=keys, devices={"eth0": nic | fixed})
    seen = wait_for_output(server, "fixed", "ready")
    for text in ("10.7.0.9/25 brd 10.7.0.127", "fd07::9/64", "via 10.7.0.2", "via fd07::1"):
        assert text in seen
    assert "nameserver 10.7.0.53\ndomain a.test\nsearch b.test a.test lxd\n" in seen
    run_in(server, "fixed", "ping -c1 -W30 10.7.0.1")

    server.patch("/1.0/instances/fixed", {"devices": {"eth0": nic | {"ipv4.address": "10.7.0.10"}}})
    assert addresses(server, "fixed")[0] == "10.7.0.10"
    assert run_in(server, "fixed", "grep nameserver /etc/resolv.conf") == "nameserver 10.7.0.53"
    assert addresses(server, "fixed")[1].startswith("fd07::216:3eff:")
    server.patch("/1.0/instances/fixed", {"devices": {"eth0": nic | {"ipv4.address": "none", "ipv6.address": "none"}}})
    assert addresses(server, "fixed") == []


@pytest.mark.release
def test_classless_routes_replace_the_router(server: Daemon, registry: Registry) -> None:
    routes = "dhcp-option=121,198.51.100.0/24,10.8.0.9,203.0.113.0/24,0.0.0.0,0.0.0.0/0,10.8.0.2"
    config = {"ipv4.address": "10.8.0.1/24", "ipv6.address": "none", "raw.dnsmasq": routes}
    server.post("/1.0/networks", {"name": "routes", "config": config})
    launch(server, registry, "routed", devices={"eth0": {"type": "nic", "network": "routes", "name": "eth0"}})
    seen = run_in(server, "routed", "ip route; cat /etc/resolv.conf")
    for text in (
        "198.51.100.0/24 via 10.8.0.9",
        "203.0.113.0/24 dev eth0",
        "default via 10.8.0.2",
        "nameserver 10.8.0.1",
    ):
        assert text in seen
    assert "via 10.8.0.1" not in seen


@pytest.mark.release
def test_outside_dhcp_and_hotplug(server: Daemon, registry: Registry) -> None:
    for command in ("add lan up type veth peer name uplink", "set uplink up master lxdbr0"):
        inside(server, "ip", "link", *command.split())
    nic = {"type": "nic", "nictype": "macvlan", "parent": "lan"}
    launch(server, registry, "lan", config=script(f"ip route; {IDLE}"), devices={"eth0": nic})
    assert "default via 10.95.0.1" in wait_for_output(server, "lan", "ready")
    server.lxc("config", "device", "add", "lan", "eth1", "nic", "network=lxdbr0")
    (added,) = addresses(server, "lan", "eth1")
    assert f"{added} lan" in run_in(server, "lan", "cat /etc/hosts")
    server.lxc("config", "device", "remove", "lan", "eth1")
    assert f"{added} lan" not in run_in(server, "lan", "cat /etc/hosts")
    within(30, "one DHCP client is left", lambda: run_in(server, "lan", "ps").count("udhcpc") == 1)

    inside(server, "ip", "link", "set", "uplink", "nomaster")
    with pytest.raises(ApiError, match="eth0 got no address by DHCP"):
        change_state(server, "lan", "restart")
    server.patch("/1.0/instances/lan", {"devices": {"eth0": nic | {"ipv4.address": "192.0.2.5/24"}}})
    change_state(server, "lan", "start")
    assert addresses(server, "lan") == ["192.0.2.5"]


@pytest.mark.slow
@pytest.mark.extension("storage_initial_owner")
def test_only_empty_volumes_are_given_to_the_user(server: Daemon, registry: Registry) -> None:
    server.post(VOLUMES, {"name": "empty"})
    server.post(VOLUMES, {"name": "shifted", "config": {"security.shifted": "true"}})
    server.post(VOLUMES, {"name": "owned", "config": {"initial.uid": "7", "initial.gid": "8", "initial.mode": "2770"}})
    server.post(VOLUMES, {"name": "used"})
    (server.mounted / "storage-pools/default/custom/default_used/file").touch()
    devices = {name: volume(name, f"/{name}") for name in ("empty", "shifted", "owned", "used")}
    image = shell().with_files({}, entry("empty", mode=0o700)).with_config(User="postgres")
    keys = script("touch /empty/a /shifted/a && stat -c %u:%g:%a /empty /shifted /owned /used")
    launch(server, registry, "owner", image, config=keys, devices=devices)
    assert wait_for_exit(server, "owner").split() == ["999:999:700", "999:999:755", "7:8:2770", "0:0:711"]


@pytest.mark.slow
def test_volumes_are_filled_and_mounted_through_symlinks(server: Daemon, registry: Registry) -> None:
    links = {"app": "srv/app", "srv/app/current": "v2", "late": "/not/yet", "kernel": "/proc/sys"}
    image = shell().with_files(
        {"srv/app/v2/page": "page", "bare/file": ""},
        entry("srv/app", uid=33, gid=33, mode=0o750),
        *(entry(name, tarfile.SYMTYPE, linkname=target) for name, target in links.items()),
    )
    for name in ("code", "frozen", "bare"):
        server.post(VOLUMES, {"name": name})
    devices = {
        "code": volume("code", "/app"),
        "logs": volume("code/logs", "/app/current/logs"),
        "frozen": volume("frozen", "/www", {"readonly": "true"}),
        "bare": volume("bare", "/bare", {"initial.copy": "false"}),
    }
    launch(server, registry, "filled", image, devices=devices)
    assert run_in(server, "filled", "cat /app/current/page /www/index.html; ls -A /bare") == "pageshell"
    assert run_in(server, "filled", "stat -c %u:%a /srv/app /app/v2/page") == "33:750\n0:755"
    run_in(server, "filled", "touch /app/v2/logs/line; test -e /app/logs/line")

    server.patch("/1.0/instances/filled", {"devices": {"late": volume("code", "/late")}})
    assert run_in(server, "filled", "cat /not/yet/v2/page") == "page"
    server.lxc("config", "device", "remove", "filled", "late", "logs")
    run_in(server, "filled", "test ! -e /late/v2; test ! -e /app/v2/logs/line")
    with pytest.raises(ApiError, match="no disk may be mounted"):
        server.patch("/1.0/instances/filled", {"devices": {"kernel": volume("code", "/kernel")}})


@pytest.mark.slow
def test_compose_reads_only_the_beginning_of_huge_account_files(server: Daemon, registry: Registry) -> None:
    owner = Owner("huge")
    launch(server, registry, "huge-web", shell(), config=owner.keys("huge-web") | {SERVICE: "web"})
    run_in(server, "huge-web", "truncate -s 64M /etc/passwd; : >/etc/group")
    project = Project(api_client.Client(server.directory), owner)
    assert [len(project.read_accounts("huge-web", f"/etc/{table}")) for table in ("passwd", "group")] == [1 << 20, 0]


@pytest.mark.slow
def test_container_cannot_write_to_a_read_only_volume_by_a_restart(server: Daemon, registry: Registry) -> None:
    server.post(VOLUMES, {"name": "inbox"})
    launch(server, registry, "reader", shell(), devices={"inbox": volume("inbox", "/srv/inbox", {"readonly": "true"})})
    run_in(server, "reader", "mv /srv /old; mkdir -p /srv/inbox; touch /srv/inbox/planted")
    server.lxc("restart", "--force", "reader")
    assert run_in(server, "reader", "ls -A /srv/inbox") == ""


@pytest.mark.release
@pytest.mark.parametrize("shifted", ["false", "true"])
def test_applications_that_start_together_fill_a_volume_once(server: Daemon, registry: Registry, shifted: str) -> None:
    name = f"common-{shifted}"
    server.post(VOLUMES, {"name": name, "config": {"security.shifted": shifted}})
    image = shell().with_files({f"data/{number}": "text" for number in range(500)}, entry("data", uid=33))
    keys = script("echo $(ls -A /data | wc -l) $(stat -c %u /data /data/1)") | {"security.idmap.isolated": shifted}
    for one in ("one", "two"):
        create(server, registry, one, image, config=keys, devices={"data": volume(name, "/data")})
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda one: change_state(server, one, "start"), ("one", "two")))
    assert [wait_for_exit(server, one) for one in ("one", "two")] == ["500 33 0\n"] * 2
    for file in (server.mounted / f"storage-pools/default/custom/default_{name}").iterdir():
        file.unlink()
    server.patch("/1.0/instances/one", {"config": script("echo left $(ls -A /data | wc -l)")})
    change_state(server, "one", "start")
    wait_for_output(server, "one", "left 0")


@pytest.mark.slow
@pytest.mark.extension("disk_volume_subpath")
def test_subpath_is_created_and_cannot_leave_its_volume(server: Daemon, registry: Registry) -> None:
    server.post(VOLUMES, {"name": "parts"})
    devices = {"part": volume("parts/a/b", "/part", {"initial.uid": "7", "initial.mode": "0750"})}
    launch(server, registry, "sub", devices=devices)
    assert run_in(server, "sub", "echo hello >/part/file; ln -s /etc /part/link; stat -c %u:%a /part") == "7:750"
    server.patch("/1.0/instances/sub", {"devices": {"file": volume("custom/parts/a/b/file", "/file")}})
    assert run_in(server, "sub", "cat /file") == "hello"
    with pytest.raises(ApiError, match="symlink"):
        server.patch("/1.0/instances/sub", {"devices": {"link": volume("parts/a/b/link/new", "/link")}})
    change_state(server, "sub", "stop")
    with pytest.raises(ApiError, match="in use"):
        server.delete(f"{VOLUMES}/parts")
    server.post(f"{VOLUMES}/parts", {"name": "image"})
    change_state(server, "sub", "start")
    assert run_in(server, "sub", "cat /file /part/file") == "hello\nhello"


@pytest.mark.slow
@pytest.mark.extension("container_disk_tmpfs")
def test_tmpfs_has_its_size_and_owner_and_starts_empty(server: Daemon, fingerprint: str) -> None:
    server.lxc("launch", fingerprint, "system")
    keys = ("source=tmpfs:", "path=/fast", "size=1MiB", "initial.uid=7", "initial.mode=0750")
    server.lxc("config", "device", "add", "system", "fast", "disk", *keys)
    fill = "ls /fast; stat -c %u:%a /fast; head -c 2000000 /dev/zero >/fast/file || wc -c </fast/file"
    assert run_in(server, "system", fill) == "7:750\n1048576"
    server.lxc("restart", "--force", "system")
    assert run_in(server, "system", fill) == "7:750\n1048576"


@pytest.mark.slow
@pytest.mark.extension("instance_auto_restart")
def test_autorestart_backs_off_until_a_stop(server: Daemon, registry: Registry) -> None:
    launch(server, registry, "crash", config=script("date +%s; exit 3") | {"boot.autorestart": "true"})
    times = [int(line) for line in wait_for_output(server, "crash", "\n", 3).split()]
    assert all(later - earlier >= 2**number for number, (earlier, later) in enumerate(pairwise(times[:3])))
    wait_for_exit(server, "crash", 3)
    assert power(server, "crash") == "RUNNING"
    server.lxc("stop", "crash")
    assert power(server, "crash") == "STOPPED"
    with pytest.raises(ApiError, match="already stopped"):
        change_state(server, "crash", "stop")


@pytest.mark.slow
def test_crashed_application_is_down_until_it_is_stopped(server: Daemon, registry: Registry) -> None:
    def status() -> tuple[int, str]:
        done = server.command("status", check=False)
        return done.returncode, done.stdout.decode()

    launch(server, registry, "finished", config=script("exit 0"))
    launch(server, registry, "halted", config=script(IDLE))
    launch(server, registry, "crashed", config=script("exit 3"))
    server.lxc("stop", "--force", "halted")
    wait_for_exit(server, "finished", 0)
    within(30, "it is down", lambda: '"crashed": it has exited with status 3' in status()[1])
    code, output = status()
    assert code == 4
    assert '"finished"' not in output and '"halted"' not in output
    server.lxc("stop", "crashed")
    within(30, "that has ended", lambda: '"crashed"' not in status()[1])


@pytest.mark.release
def test_log_is_rotated(server: Daemon, registry: Registry) -> None:
    launch(server, registry, "loud", config=script("seq 300000 | cat"))
    wait_for_exit(server, "loud")
    lines = server.command("logs", "loud").stdout.split()[1:]
    assert 2**20 // 9 < len(lines) < 2**21 // 8
    assert list(map(int, lines)) == list(range(300001 - len(lines), 300001))


@pytest.mark.slow
def test_log_exit_status_and_stop_signal_outlive_the_daemon(server: Daemon, registry: Registry, tmp_path: Path) -> None:
    keys = script("echo first; until [ -e /go ]; do sleep 0.1; done; echo unattended; exit 5")
    launch(server, registry, "job", config=keys | {"boot.autostart": "false"})
    launch(server, registry, "service")
    followed = tmp_path / "log"
    argv = [str(Path(sys.executable).with_name("lxd-node")), "logs", "--follow", "job"]
    with followed.open("w") as file, subprocess.Popen(argv, stdout=file, env=server.environment) as follower:
        try:
            within(60, "the log is followed", lambda: followed.read_text() == "first\n")
            server.kill()
            (server.directory / "containers/job/rootfs/go").touch()
            within(60, "the job ends", (server.directory / "devices/job/stopped").exists)
            server.start().wait_ready()
            wait_for_exit(server, "job", 5)
            change_state(server, "job", "start")
            within(60, "both runs are shown", lambda: followed.read_text() == "first\nunattended\n" * 2)
        finally:
            follower.kill()
    change_state(server, "service", "stop")
    wait_for_exit(server, "service", 143)
    within(60, "the job has ended", lambda: power(server, "job") == "STOPPED")


@pytest.mark.release
def test_dynamic_busybox_is_reported(server: Daemon, registry: Registry, tmp_path: Path) -> None:
    create(server, registry, "app")
    server.terminate()
    server.extra["PATH"] = f"{tmp_path}:{server.environment['PATH']}"
    server.start().wait_ready()
    (tmp_path / "busybox").symlink_to("/bin/true")
    try:
        with pytest.raises(ApiError, match="busybox-static"):
            change_state(server, "app", "start")
        assert b"apt install busybox-static" in server.command("doctor", check=False).stdout
    finally:
        (tmp_path / "busybox").unlink()
