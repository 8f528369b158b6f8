"""Follow the tutorial or the README on three systems that boot systemd. scripts/checks/test-package runs this module.

The arguments are `tutorial` or `readme`, and a directory with a root file system for each server, which has the package
in /root.
"""

import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.harness.daemons import scaled_timeout, within
from tests.harness.namespaces import Switch, run
from tests.harness.tutorial import NETWORK, SERVERS, SMALL_POOLS, Tutorial, backup_server, image_server

_SCRIPT = Path(__file__).parents[2] / "scripts/checks/test-package"


class PackagedServer:
    """The system in the directory `root`, which is the switch's host `number`."""

    def __init__(self, root: Path, switch: Switch, number: int) -> None:
        self._root = root
        self._switch = switch
        self._host = switch.host(number)
        self._machine: subprocess.Popen[bytes] | None = None
        self._init = 0

    @property
    def enter(self) -> list[str]:
        variables = ("PATH=/usr/sbin:/usr/bin", "HOME=/root", "LANG=C.UTF-8", "DEBIAN_FRONTEND=noninteractive")
        return ["nsenter", f"--target={self._init}", "--all", "env", "-i", "--chdir=/root", *variables]

    def power_on(self) -> None:
        self._switch.up(len(SERVERS))
        machine = subprocess.Popen([*self._host.enter, _SCRIPT, "--start", self._root], stdout=subprocess.PIPE)
        assert machine.stdout
        with machine.stdout:
            self._init = int(machine.stdout.readline())
        self._machine = machine

    def power_off(self) -> None:
        if self._machine:
            run(*self._host.enter, "ip", "link", "delete", "eth0")  # First, because a dead host resets no connection.
            os.kill(self._init, signal.SIGKILL)
            self._machine.wait(scaled_timeout(60))
            self._machine = None
            run("ip", "netns", "delete", self._host.namespace)


def check_service_commands(tutorial: Tutorial) -> None:
    """An upgrade of the package leaves the protected container running, and a stop of the daemon moves it."""
    where = "lxc list web --format=csv --columns=Lp"
    before = tutorial.run("alpha", where)
    member = before.split(",")[0]
    tutorial.run(member, "apt install /srv/lxd-node-next.deb; lxd-node waitready")
    assert tutorial.run(member, where) == before
    tutorial.check_result()
    tutorial.run(member, "lxc exec web -- touch /last-write; systemctl stop lxd-node.socket lxd-node")
    within(60, "the container has moved", lambda: tutorial.run("gamma", "lxc exec web -- ls /last-write"))
    tutorial.check_service()


def main(page: str, directory: Path) -> None:
    switch = Switch(f"lp{os.getpid():x}t", NETWORK)
    servers = {name: PackagedServer(directory / name, switch, number) for number, name in enumerate(SERVERS, 1)}
    with ExitStack() as stack:
        stack.callback(switch.down)
        workstation = switch.up(len(SERVERS) + 1)[-1]
        replacements = stack.enter_context(image_server(workstation, directory / "web"))
        replacements |= stack.enter_context(backup_server(workstation, directory / "sftp"))
        tutorial = Tutorial(servers, workstation, replacements | (SMALL_POOLS if page == "tutorial" else {}))
        (directory / "alpha/root/.ssh").mkdir(mode=0o700, exist_ok=True)
        shutil.copy(directory / "sftp/identity", directory / "alpha/root/.ssh/id_ed25519")
        certificate = (directory / "web/web.crt").read_text()
        for name, server in servers.items():
            (directory / name / "usr/local/share/ca-certificates/images.crt").write_text(certificate)
            stack.callback(server.power_off)
            server.power_on()
            tutorial.run(name, "update-ca-certificates")
        try:
            if page == "readme":
                tutorial.follow_readme()
            else:
                tutorial.follow("Install the package")
                tutorial.check_result()
                check_service_commands(tutorial)
        finally:
            for server in servers.values():
                print(run(*server.enter, "journalctl", "--identifier=lxd-node", "--priority=warning", check=False))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
