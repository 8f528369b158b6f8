"""The demo that scripts/run starts: daemons, a storage pool, a bridge, a locally built image and containers.

The demo uses the test harness, so the tests cover the way it starts daemons.
"""

import argparse
import hashlib
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.harness import lxcfs, vms
from tests.harness.daemons import LXD_NODE, Cluster, Daemon, processes_of, within
from tests.harness.namespaces import Host

DEFAULT = Path("/var/lib/lxd-node-demo")
NETWORK = "10.94.0"
_ROOT = Path(__file__).parents[2]


def main() -> None:
    """Start or stop the demo."""
    options = _parse()
    if options.stop:
        stop(options.dir)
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
    _wait_for_addresses(members[0])
    _print_next_steps(members, options.dir)
    _print_login_link(members[0])


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/run", description="Start lxd-node and launch a container.")
    parser.add_argument("--members", type=int, default=1, help="number of members; several run in network namespaces")
    parser.add_argument("--dir", type=Path, default=DEFAULT, help=f"state directory (default: {DEFAULT})")
    parser.add_argument("--vm", action="store_true", help="also launch a virtual machine")
    parser.add_argument("--stop", action="store_true", help="stop the demo and keep only its state directory")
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
    first.bootstrap(
        config={"core.https_address": first.address},
        storage_pools=[{"name": "default", "driver": "dir"}],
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
    for member in members[1:]:
        cluster.join_with_token(member)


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
    option = f" --dir {directory}" if directory != DEFAULT else ""
    if LXD_NODE.with_name("lxc").exists():
        print(f'First:   export PATH="{LXD_NODE.parent}:$PATH"     for the lxc client')
    print(f"Next:    LXD_DIR={first.directory} lxc exec demo1 -- sh")
    if first.host is not None:
        print(f"         LXD_DIR={first.directory} lxc config trust add --name me     prints a token for:")
        print(f"         {' '.join(first.host.enter)} lxc remote add demo TOKEN")
        print(f"         LXD_DIR={first.directory} lxc exec demo1 -- ping demo2.lxd")
        print(f"         LXD_DIR={members[1].directory} lxc list     the same through another member")
    print(f"Stop:    scripts/run --stop{option}")


def _print_login_link(member: Daemon) -> None:
    """Make a member's API reachable from this host, and print a link to its web UI."""
    options = []
    if member.host is not None:
        options = ["--address", _start_relay(member, member.host)]
    elif not member.get("/1.0")["config"].get("core.https_address"):
        with _listen_on_loopback() as probe:
            address = "{}:{}".format(*probe.getsockname())
        member.patch("/1.0", {"config": {"core.https_address": address}})
    print(f"Web UI:  {' '.join([str(LXD_NODE), 'ui', '--dir', str(member.directory), *options])}     prints more links")
    print("         This one works once. Accept the self-signed certificate, and from elsewhere use ssh -L:")
    print(f"         {member.command('ui', *options).stdout.decode().strip()}")


def _listen_on_loopback() -> socket.socket:
    """Listen on the API's usual port, or on any port if that is in use."""
    try:
        return socket.create_server(("127.0.0.1", 8443))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))


def _relay(directory: Path) -> Daemon:
    """Return the stand-in whose environment marks a demo's relay, so that `clean_up` finds that process."""
    return Daemon(directory / "relay")


def _start_relay(member: Daemon, host: Host) -> str:
    """Relay a loopback port of this host to a member in its namespace, and return that address.

    A route to the members would conflict with other demos, which have the same addresses.
    """
    relay = _relay(member.directory.parent)
    relay.clean_up()
    within(10, "the previous relay has ended", lambda: not processes_of(relay.directory))
    with _listen_on_loopback() as listening, open(f"{relay.directory}.log", "ab") as log:
        subprocess.Popen(
            [
                *host.enter,
                sys.executable,
                "-m",
                "scripts.lib.relay",
                str(listening.fileno()),
                *member.address.split(":"),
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
        member.clean_up()
    _relay(directory).clean_up()
    _cluster(directory, 0).switch.down()
    lxcfs.stop(directory)


if __name__ == "__main__":
    main()
