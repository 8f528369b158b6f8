"""A private Open vSwitch in a daemon's network namespace. The daemon finds it through OVS_RUNDIR."""

import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.harness.namespaces import run

_SCHEMA = "/usr/share/openvswitch/vswitch.ovsschema"


class OpenVSwitch:
    """ovsdb-server and ovs-vswitchd, which run from construction until `stop`.

    `enter` is the command prefix that enters the namespace. Clients need the variables in `environment`.
    """

    def __init__(self, directory: Path, enter: Sequence[str]) -> None:
        directory.mkdir(parents=True)
        self._directory = directory
        self.environment = {"OVS_RUNDIR": str(directory), "OVS_LOGDIR": str(directory)}
        database = str(directory / "conf.db")
        run("ovsdb-tool", "create", database, _SCHEMA)
        self._run(*enter, "ovsdb-server", database, f"--remote=punix:{directory / 'db.sock'}", *_SERVICE)
        self.vsctl("--no-wait", "init")
        self._process = [*enter, "ovs-vswitchd", *_SERVICE]
        self.start()

    def start(self) -> None:
        """Start ovs-vswitchd, initially or after `crash`."""
        self._run(*self._process)

    def crash(self) -> None:
        """Kill ovs-vswitchd."""
        os.kill(int((self._directory / "ovs-vswitchd.pid").read_text()), signal.SIGKILL)

    def vsctl(self, *arguments: str) -> str:
        """Run `ovs-vsctl` and return its output."""
        return self._run("ovs-vsctl", "--timeout=10", *arguments)

    def stop(self) -> None:
        """Kill both processes. The kernel's bridge state is removed with the namespace."""
        for file in sorted(self._directory.glob("*.pid"), reverse=True):
            os.kill(int(file.read_text()), signal.SIGKILL)

    def _run(self, *arguments: str) -> str:
        done = subprocess.run(arguments, env=os.environ | self.environment, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        return done.stdout


_SERVICE = ("--pidfile", "--detach", "--log-file", "--no-chdir")
