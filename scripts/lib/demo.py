"""The demo that scripts/run starts: daemons, a storage pool, a network, a locally built image and containers.

The demo uses the test harness, so the tests cover the way it starts daemons.
"""

import argparse
import hashlib
import shutil
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from lxdnode.drivers.fence.control import Fence
from tests.harness import lxcfs, vms
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, processes_of, within
from tests.harness.namespaces import Host
from tests.harness.power import cut_power

DEFAULT = Path("/var/lib/lxd-node-demo")
NETWORK = "10.94.0"
_ROOT = Path(__file__).parents[2]
_PAGE_ADDRESS = f"{NETWORK}.100"
_API_PORT = 8443
_THRESHOLD = 15
"""The shortest `cluster.healing_threshold` that the manual recommends."""
_WEB_INIT = """\
#!/bin/sh
echo "Hello from web, which was started at $(date -u +%T) UTC" >/mnt/index.html
httpd -h /mnt
exec /sbin/init.busybox
"""


def main() -> None:
    """Start or stop the demo."""
    options = _parse()
    if options.stop:
        stop(options.dir)
        return
    if options.kill:
        _kill(options.dir, options.kill)
        return
    if not lxcfs.is_running():  # Normally the host's init system starts it.
        lxcfs.start(options.dir)
    members = _members(options.dir, options.members)
    fresh = not (options.dir / "m1" / "raft").exists()
    _start(members)
    if fresh:
        _form(members)
    _launch(members)
    if options.vm:
        _launch_vm(members)
    has_page = _serve_page(members)
    _wait_for_addresses(members[0])
    _stop_relays(options.dir)
    _print_next_steps(members, options.dir)
    if has_page:
        _print_failover(members, options.dir)
    _print_login_link(members, options.dir)


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/run", description="Start lxd-node and launch a container.")
    parser.add_argument("--members", type=int, default=1, help="number of members; several run in network namespaces")
    parser.add_argument("--dir", type=Path, default=DEFAULT, help=f"state directory (default: {DEFAULT})")
    parser.add_argument("--vm", action="store_true", help="also launch a virtual machine")
    parser.add_argument("--stop", action="store_true", help="stop the demo and keep only its state directory")
    parser.add_argument("--kill", metavar="MEMBER", help="kill everything on a member of the cluster, like a power cut")
    options = parser.parse_args()
    if not 1 <= options.members <= 20:
        parser.error("--members must be between 1 and 20")
    options.dir = options.dir.absolute()
    return options


def _cluster(directory: Path, count: int) -> Cluster:
    """Return the cluster of a demo. Its namespaces are named after `directory`, so that several demos can run."""
    path = directory.resolve()
    digest = hashlib.sha256(bytes(path)).hexdigest()[:8]
    return Cluster(directory, count, "lxdnode" if path == DEFAULT.resolve() else f"lxdnode-{digest}-", NETWORK)


def _members(directory: Path, count: int) -> list[Daemon]:
    """Return the demo's members. If `directory` already has some, `count` is ignored."""
    existing = len(list(directory.glob("m[0-9]*/raft")))
    if existing and existing != count:
        print(f"{directory} already has {existing} member(s); using these", file=sys.stderr)
        count = existing
    if count == 1:
        return [Daemon(directory / "m1")]
    cluster = _cluster(directory, count)
    cluster.switch.up(count)
    for number in range(1, count + 1):
        cluster.switch.heal(number)  # It may have been killed.
    return cluster.members


def _start(members: list[Daemon]) -> None:
    """Start all stopped members before waiting for any, because a member is ready only with quorum."""
    for member in members:
        try:
            member.request("GET", "/1.0")
        except OSError:
            member.start()
    for member in members:
        member.wait_ready(30)


def _form(members: list[Daemon]) -> None:
    """Initialize the first member with a pool and a network, and join the others to it."""
    first = members[0]
    if len(members) == 1:
        first.command("init", "--auto")
        return
    cluster = _cluster(first.directory.parent, len(members))
    try:
        _bootstrap(first, "btrfs")
    except AssertionError as error:  # A failed preseed is rolled back.
        print(f"This host cannot create a btrfs pool, so the demo uses dir: {error}", file=sys.stderr)
        _bootstrap(first, "dir")
    for member in members[1:]:
        cluster.join_with_token(member)


def _bootstrap(first: Daemon, driver: str) -> None:
    first.bootstrap(
        config={"core.https_address": first.address, "cluster.healing_threshold": _THRESHOLD},
        storage_pools=[{"name": "default", "driver": driver}],
        networks=[{"name": "overlay0", "type": "overlay"}],
        profiles=[
            {
                "name": "default",
                "devices": {
                    "root": {"type": "disk", "path": "/", "pool": "default"},
                    "eth0": {"type": "nic", "network": "overlay0", "name": "eth0"},
                },
            }
        ],
    )


def _launch(members: list[Daemon]) -> None:
    first = members[0]
    aliases: list[Any] = first.get("/1.0/images/aliases")
    if "/1.0/images/aliases/busybox" not in aliases:
        image = first.directory.parent / "busybox.tar.gz"
        subprocess.run([str(_ROOT / "scripts" / "build-image"), str(image)], check=True)
        first.lxc("image", "import", str(image), "--alias", "busybox")
    for number, member in enumerate(members, 1):
        name = f"demo{number}"
        if f"/1.0/containers/{name}" not in first.get("/1.0/containers"):
            target = ["--target", member.name] if len(members) > 1 else []
            first.lxc("launch", "busybox", name, *target)


def _serve_page(members: list[Daemon]) -> bool:
    """Run a protected web server at a fixed address. Returns False if this demo cannot fail over."""
    first = members[0]
    if len(members) < 3 or first.get("/1.0/storage-pools/default")["driver"] != "btrfs":
        if len(members) > 1:
            print("This demo cannot show a failover, which needs three members and btrfs", file=sys.stderr)
        return False
    if "/1.0/instances/web" not in first.get("/1.0/instances"):
        first.lxc("init", "busybox", "web", "--target", members[-1].name)  # The link to the UI leads to the first.
        init = first.lxc("file", "pull", "web/sbin/init", "-").stdout
        for name, script in (("init.busybox", init), ("init", _WEB_INIT.encode())):
            first.lxc("file", "push", "--mode=0755", "-", f"web/sbin/{name}", stdin=script)
        first.lxc("start", "web")
    # Like the rest of the demo, this does not follow the current remote and project of lxc.
    options = ("--dir", str(first.directory), "--project=default", "--no-backup", "--address", _PAGE_ADDRESS)
    print(first.command("protect", "web", *options).stdout.decode(), end="", flush=True)
    return True


def _kill(directory: Path, name: str) -> None:
    """Cut a member's link, and kill its daemon, fence and instances."""
    cluster = _cluster(directory, len(list(directory.glob("m[0-9]*/raft"))))
    members = cluster.members
    member = next((member for member in members if member.name == name and len(members) > 1), None)
    if member is None or not processes_of(member.directory):
        sys.exit(f'The demo in {directory} has no running cluster member "{name}". Start it: scripts/run --members 3')
    # With its link up, the kernel would close the connections of the killed processes, which a dead host never does.
    cluster.switch.cut(members.index(member) + 1)
    cut_power(member, processes_of(member.directory))
    print(f"{name} is dead. Its protected instances start elsewhere in about {_THRESHOLD + 7} seconds")
    print(f"To start it again: scripts/run --members {len(members)}{_directory_option(directory)}")


def _directory_option(directory: Path) -> str:
    return f" --dir {directory}" if directory != DEFAULT else ""


def _launch_vm(members: list[Daemon]) -> None:
    first = members[0]
    for member in members:
        vms.configure_host(member)
    settings = first.get("/1.0")["config"]
    if settings.get("instances.vm.emulation"):
        print("This host has no KVM: the demo has set instances.vm.emulation=true, which is slow")
    if settings.get("instances.vm.vsock_backend"):
        print("This host has no vhost_vsock: the demo uses the tests' backend, which is unsafe with untrusted guests")
    if "/1.0/images/aliases/busybox-vm" not in first.get("/1.0/images/aliases"):
        image = first.directory.parent / "busybox-vm.tar.gz"
        subprocess.run([_ROOT / "scripts" / "build-image", "--vm", image], check=True)
        first.lxc("image", "import", str(image), "--alias", "busybox-vm")
    if "/1.0/instances/vm1" not in first.get("/1.0/instances"):
        options = (f"--config={key}={value}" for key, value in vms.UEFI_CONFIG.items())
        first.lxc("launch", "busybox-vm", "vm1", "--vm", *options)
        print("Waiting for vm1 to boot", flush=True)
        vms.wait_for_agent(first, "vm1")


def _wait_for_addresses(member: Daemon) -> None:
    """Wait for DHCP in the demo's running containers, so that the list shows their addresses."""

    def have_addresses() -> bool:
        rows = member.lxc("list", "^demo[0-9]+$", "--format=csv", "--columns=s4").stdout.decode().splitlines()
        return "RUNNING," not in rows

    try:
        within(30, "the containers have addresses", have_addresses)
    except AssertionError:
        print('A container has no IPv4 address. A firewall may block DHCP: run "lxd-node doctor"', file=sys.stderr)


def _print_next_steps(members: list[Daemon], directory: Path) -> None:
    first = members[0]
    show = ["env", f"LXD_DIR={first.directory}"]
    subprocess.run([*show, "lxc", "list"], check=True)
    subprocess.run([str(LXD_NODE), "cluster", "list", "--dir", str(first.directory)], check=True)
    if LXD_NODE.with_name("lxc").exists():
        print(f'First:   export PATH="{LXD_NODE.parent}:$PATH"     for the lxc client')
    print(f"Next:    LXD_DIR={first.directory} lxc exec demo1 -- sh")
    if first.host is not None:
        print(f"         LXD_DIR={first.directory} lxc config trust add --name me     prints a token for:")
        print(f"         {' '.join(first.host.enter)} lxc remote add demo TOKEN")
        print(f"         LXD_DIR={first.directory} lxc exec demo1 -- ping demo2.lxd")
        print(f"         LXD_DIR={members[1].directory} lxc list     the same through another member")
    print(f"Stop:    scripts/run --stop{_directory_option(directory)}")


def _visitor(directory: Path, members: list[Daemon]) -> Host:
    """Return a host on the members' switch that is no member, and so sees their failures as a client does."""
    return _cluster(directory, len(members)).switch.up(len(members) + 1)[-1]


def _print_failover(members: list[Daemon], directory: Path) -> None:
    """Print the commands with which a visitor watches the page survive the death of its member."""
    address = _start_relay(directory, _visitor(directory, members), f"{_PAGE_ADDRESS}:80", 8080)
    location = members[0].get("/1.0/instances/web")["location"]
    print(f"Page:    http://{address}     leads to the fixed address {_PAGE_ADDRESS} of web, which runs on {location}")
    print(f"Watch:   while sleep 1; do busybox wget -Y off -qO- http://{address}; done")
    print(f"Kill:    scripts/run --kill {location}{_directory_option(directory)}     then another member serves it")


def _print_login_link(members: list[Daemon], directory: Path) -> None:
    """Make the first member's API reachable from this host, and print a link to its web UI."""
    member = members[0]
    options = []
    if member.host is not None:
        options = ["--address", _start_relay(directory, _visitor(directory, members), member.address, _API_PORT)]
    elif not member.get("/1.0")["config"].get("core.https_address"):
        with _listen_on_loopback(_API_PORT) as probe:
            address = "{}:{}".format(*probe.getsockname())
        member.patch("/1.0", {"config": {"core.https_address": address}})
    print(f"Web UI:  {' '.join([str(LXD_NODE), 'ui', '--dir', str(member.directory), *options])}     prints more links")
    print("         This one works once. Accept the self-signed certificate, and from elsewhere use ssh -L:")
    print(f"         {member.command('ui', *options).stdout.decode().strip()}")


def _listen_on_loopback(port: int) -> socket.socket:
    """Listen on a port, or on any port if that is in use."""
    try:
        return socket.create_server(("127.0.0.1", port))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))


def _relay(directory: Path) -> Daemon:
    """Return the stand-in whose environment marks a demo's relays, so that `clean_up` finds them."""
    return Daemon(directory / "relay")


def _stop_relays(directory: Path) -> None:
    relay = _relay(directory)
    relay.clean_up()
    within(10, "the previous relays have ended", lambda: not processes_of(relay.directory))


def _start_relay(directory: Path, host: Host, destination: str, port: int) -> str:
    """Relay a loopback port of this host, `port` if it is free, to ADDRESS:PORT in a namespace. Returns its address.

    A route to the members would conflict with other demos, which have the same addresses.
    """
    relay = _relay(directory)
    with _listen_on_loopback(port) as listening, open(f"{relay.directory}.log", "ab") as log:
        subprocess.Popen(
            [
                *host.enter,
                sys.executable,
                "-m",
                "scripts.lib.relay",
                str(listening.fileno()),
                *destination.split(":"),
            ],
            cwd=_ROOT,
            env=relay.environment,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[listening.fileno()],
            start_new_session=True,
        )
        return "{}:{}".format(*listening.getsockname())


def stop(directory: Path) -> None:
    """Stop the daemons and containers, and remove the bridges and namespaces. The data is kept."""
    members = sorted(path for path in directory.glob("m[0-9]*") if path.is_dir() and "." not in path.name)
    for path in members:
        member = Daemon(path)
        if member.socket.exists():
            done = subprocess.run([str(LXD_NODE), "shutdown", "--dir", str(path), "--timeout", "60"], check=False)
            if done.returncode:
                print(f"{path.name} did not shut down cleanly; killing its remaining processes", file=sys.stderr)
        Fence(path).stop()
        shutil.rmtree(Fence(path).announcements, ignore_errors=True)
        member.clean_up()
    _stop_relays(directory)
    _cluster(directory, 0).switch.down()
    lxcfs.stop(directory)


if __name__ == "__main__":
    main()
