"""The commands that `lxd-node` passes to `lxc` never reach an LXD on the same host."""

import subprocess

import pytest

from tests.harness.daemons import LXD_NODE
from tests.harness.lxd import InteropPair

INSTANCES = "/1.0/instances"
WEB = {"name": "web", "source": {"type": "none"}}
_AT_DEFAULT_PATHS = """
mount -t tmpfs tmpfs /var/lib && ln -s "$1" /var/lib/lxd && ln -s "$2" /var/lib/lxd-node && shift 2 && exec "$@"
"""


@pytest.mark.parametrize("choice", ["default", "LXD_SOCKET", "--dir"])
def test_delete_never_reaches_lxd(neighbours: InteropPair, choice: str) -> None:
    lxd = neighbours.lxd
    ours = neighbours.lxd_node
    environment = {name: value for name, value in ours.environment.items() if name != "LXD_DIR"}
    delete = [str(LXD_NODE), "delete", "web"]
    if choice == "LXD_SOCKET":
        environment["LXD_SOCKET"] = str(lxd.directory / "unix.socket")
    if choice == "--dir":
        environment["LXD_DIR"] = str(lxd.directory)
        delete += ["--dir", str(ours.directory)]

    def run(*command: str) -> subprocess.CompletedProcess[str]:
        inside = ["unshare", "--mount", "sh", "-c", _AT_DEFAULT_PATHS, "sh", str(lxd.directory), str(ours.directory)]
        return subprocess.run([*inside, *command], env=environment, capture_output=True, text=True)

    lxd.post(INSTANCES, WEB)
    ours.post(INSTANCES, WEB)
    assert run(*delete).returncode == 0
    assert "not found" in run(*delete).stderr.lower()
    assert (ours.get(INSTANCES), lxd.get(INSTANCES)) == ([], [f"{INSTANCES}/web"])

    assert run("lxc", "delete", "web").returncode == 0, "lxc by itself does reach LXD"
    assert lxd.get(INSTANCES) == []
