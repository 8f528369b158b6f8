"""Run current releases of real clients (pylxd's integration suite, Ansible and incus) against a cluster."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Cluster, Daemon

ROOT = Path(__file__).resolve().parent.parent.parent
KEPT = ROOT / ".clients"
PYLXD, ANSIBLE = "pylxd==2.4.2", "ansible==12.3.0"
INCUS_SUITES = ("trixie", "forky")
"""The Debian releases with incus-client 6.0 and 7.0."""
_BUNDLES = ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE", "SSL_CERT_FILE")
"""Variables that would make requests ignore the certificate that pylxd pins."""

_NOT_IN_CLUSTERS = ("--deselect", "integration/test_networks.py::TestNetwork::test_rename")
"""Tests of operations that LXD also rejects in a cluster."""


def main() -> int:
    """Run the clients and return the number that failed."""
    directory = Path(tempfile.mkdtemp(prefix="lxdn-clients-", dir="/tmp"))
    directory.chmod(0o711)
    cluster = Cluster(directory / "c", 3, "lxdncl", "10.93.0")
    try:
        _form(cluster)
        runs = {"pylxd": _pylxd, "ansible": _ansible, "incus": _incus}
        results = {name: runs[name](cluster[2], directory) for name in sys.argv[1:] or runs}
    finally:
        cluster.stop()
        shutil.rmtree(directory, ignore_errors=True)
    for name, passed in results.items():
        print(f"{name}: {'passed' if passed else 'FAILED'}")
    return list(results.values()).count(False)


def _form(cluster: Cluster) -> None:
    root = {"type": "disk", "path": "/", "pool": "default"}
    nic = {"type": "nic", "nictype": "bridged", "parent": "lxdbr0", "name": "eth0"}
    cluster.start().form(
        storage_pools=[{"name": "default", "driver": "dir"}],
        networks=[{"name": "lxdbr0", "config": {"ipv4.address": "10.92.0.1/24", "ipv6.address": "none"}}],
        profiles=[{"name": "default", "devices": {"root": root, "eth0": nic}}],
    )
    # The pylxd suite also connects to 127.0.0.1.
    own = cluster[2]
    own.patch("/1.0", {"config": {"cluster.https_address": own.address}})
    own.patch("/1.0", {"config": {"core.https_address": ":8443", "core.trust_password": "password"}})


def _environment(name: str, package: str) -> Path:
    """Return the virtual environment of a client, creating it on first use."""
    directory = KEPT / name
    if not (directory / "done").exists():
        shutil.rmtree(directory, ignore_errors=True)
        subprocess.run([sys.executable, "-m", "venv", directory], check=True)
        subprocess.run([directory / "bin/pip", "install", "--quiet", "pytest", package], check=True)
        (directory / "done").touch()
    return directory


def _run(member: Daemon, home: Path, *argv: str | Path, cwd: Path) -> bool:
    assert member.host is not None
    environment = {name: value for name, value in member.environment.items() if name not in _BUNDLES}
    environment["HOME"] = str(home)
    return subprocess.run([*member.host.enter, *map(str, argv)], env=environment, cwd=cwd).returncode == 0


def _pylxd(member: Daemon, directory: Path) -> bool:
    """Run pylxd's integration suite, which ships only in the source distribution."""
    subdirectory = _environment("pylxd", PYLXD)
    source = subdirectory / "source"
    if not list(source.glob("pylxd-*/integration")):
        options = ("--quiet", "--no-deps", "--no-binary=:all:", f"--dest={source}")
        subprocess.run([subdirectory / "bin/pip", "download", *options, PYLXD], check=True)
        subprocess.run(["tar", "-xzf", next(source.glob("*.tar.gz")), "-C", source], check=True)
    home = directory / "home"
    config = home / "snap/lxd/common/config"
    (config / "servercerts").mkdir(parents=True)
    shutil.copy(member.directory / "cluster.crt", config / "servercerts/127.0.0.1.crt")
    member.lxc("remote", "add", "nobody", "127.0.0.1:1", check=False)  # Generates the client's key.
    for name in ("client.crt", "client.key"):
        shutil.copy(Path(member.environment["LXD_CONF"]) / name, config / name)
    suite = next(source.glob("pylxd-*/integration")).parent
    token = member.lxc("config", "trust", "add", "--name", "pylxd", "--quiet").stdout.decode().strip()
    return _run(
        member,
        home,
        "env",
        f"LXD_TOKEN={token}",
        subdirectory / "bin/python",
        "-m",
        "pytest",
        "-q",
        "-rs",
        *_NOT_IN_CLUSTERS,
        "integration",
        cwd=suite,
    )


def _ansible(member: Daemon, directory: Path) -> bool:
    """Run the playbook twice. The playbook itself checks that the second run changes nothing."""
    subdirectory, home = _environment("ansible", ANSIBLE), directory / "ansible"
    home.mkdir()
    image = member.call("POST", "/1.0/images", unified(assemble(find_busybox())))["metadata"]["fingerprint"]
    member.post("/1.0/images/aliases", {"name": "bb", "target": image})
    inventory = home / "own.lxd.yml"
    inventory.write_text(f"plugin: community.general.lxd\nurl: unix:{member.socket}\ntype_filter: container\n")
    play: list[str | Path] = [
        subdirectory / "bin/ansible-playbook",
        ROOT / "tests/clients/playbook.yml",
        "-e",
        f"socket={member.socket}",
    ]
    first = _run(member, home, *play, "-e", "again=false", cwd=home)
    second = _run(member, home, *play, "-e", "again=true", cwd=home)
    listed = [subdirectory / "bin/ansible", "-i", inventory, "all", "--list-hosts"]
    assert member.host is not None
    info = subprocess.run(
        [*member.host.enter, *map(str, listed)], env={**member.environment, "HOME": str(home)}, capture_output=True
    )
    print(info.stdout.decode(), info.stderr.decode())
    return first and second and b"from-ansible" in info.stdout


def incus_client(suite: str) -> Path:
    """Return the incus client of a Debian release. The first use downloads it."""
    root = KEPT / f"incus-{suite}"
    if not (root / "usr/bin/incus").exists():
        unpack = 'source "$0/scripts/lib/environment"; unpack_debian_package "$1" incus-client "$2"'
        subprocess.run(["bash", "-c", unpack, ROOT, suite, root], check=True)
    return root / "usr/bin/incus"


def _incus(member: Daemon, directory: Path) -> bool:
    """Run everyday commands with each release of Debian's incus client. The script ends at the first failure."""
    results = []
    for suite in INCUS_SUITES:
        home = directory / f"incus-{suite}"
        home.mkdir()
        (home / "image.tar").write_bytes(unified(assemble(find_busybox())))
        script = ROOT / "tests/clients/incus.sh"
        results.append(_run(member, home, script, incus_client(suite), member.socket, member.address, cwd=home))
    return all(results)


if __name__ == "__main__":
    sys.exit(main())
