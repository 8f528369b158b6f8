"""The demo cluster of `scripts/run`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.daemons import Daemon, processes_of, within

pytestmark = pytest.mark.release

ROOT = Path(__file__).parents[3]
NAMESPACES = Path("/run/netns")


def demo(directory: Path, *options: str) -> str:
    argv = [sys.executable, "-m", "scripts.lib.demo", "--dir", str(directory), *options]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_demo_cluster_restarts_with_its_containers(directory: Path) -> None:
    place = directory / "demo"
    bystander = subprocess.Popen(["sleep", "300"], env={**os.environ, "LXD_DIR": str(place / "m1")})
    try:
        for _ in range(2):
            assert demo(place, "--members", "3").count("RUNNING") == 4
            demo(place, "--stop")
        assert bystander.poll() is None
    finally:
        bystander.kill()
        bystander.wait()
        demo(place, "--stop")


def test_demo_page_survives_the_printed_kill(directory: Path) -> None:
    place = directory / "failing"
    try:
        output = demo(place, "--members", "3")
        [url] = re.findall(r"Page: +(\S+)", output)
        [member] = re.findall(rf"scripts/run --kill (m\d) --dir {place}", output)

        def serves() -> bool:
            return b"Hello" in subprocess.run(["busybox", "wget", "-Y", "off", "-qO-", url], capture_output=True).stdout

        within(30, "the page is served", serves)
        demo(place, "--kill", member)
        assert not processes_of(place / member)
        within(90, "the page is served again", serves)
        assert f"--kill {member}" not in demo(place, "--members", "3")
    finally:
        demo(place, "--stop")


def test_stop_leaves_another_demo_running(directory: Path) -> None:
    running, other = directory / "running", directory / "other"
    before = set(NAMESPACES.glob("lxdnode*"))
    try:
        output = demo(running, "--members", "2")
        assert len(re.findall(r"RUNNING \| \d+\.[\d.]+ \(eth0\)", output)) == 2
        namespace = Path(re.findall(r"--net=(\S+)", output)[0])
        assert namespace not in before
        address, token = output.split()[-1].split("/ui/#login=")
        redeem = ["curl", "-fsk", "--noproxy", "*", f"{address}/1.0/logins/redeem", "-d", json.dumps({"token": token})]
        assert b'"secret"' in subprocess.run(redeem, capture_output=True, check=True).stdout
        demo(other, "--stop")
        assert namespace.exists()
        assert Daemon(running / "m1").lxc("exec", "demo2", "hostname").stdout == b"demo2\n"
        ping = ("exec", "demo1", "--", "ping", "-c", "1", "-w", "5", "demo2.lxd")
        within(30, "demo1 reaches demo2 by name", lambda: Daemon(running / "m1").lxc(*ping))
    finally:
        demo(running, "--stop")
    assert not namespace.exists() and not processes_of(running / "relay")
