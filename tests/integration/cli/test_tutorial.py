"""Run the commands of doc/tutorial.md on three servers, with a local image server instead of the public one."""

import hashlib
import io
import json
import os
import re
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import LXD_NODE, Cluster, scaled_timeout, within
from tests.harness.debian import debian
from tests.harness.fakes import https_server
from tests.harness.fakes.simplestreams import item
from tests.harness.servers import PREFIX, host_of

pytestmark = pytest.mark.slow

TUTORIAL = Path(__file__).parents[3] / "doc/tutorial.md"
IMAGE_SERVER = "https://images.lxd.canonical.com"
SERVERS = ("alpha", "beta", "gamma")
INSTALLATION = "every server"
"""The block that installs the package. The harness starts the daemons instead, and the package has its own test."""


@pytest.fixture
def servers(directory: Path) -> Iterator[Cluster]:
    """Three uninitialized servers with the tutorial's addresses, which trust the local image server."""
    cluster = Cluster(directory / "t", len(SERVERS), PREFIX + "t", "192.0.2")
    for member in cluster.members:
        member.extra |= {"SSL_CERT_FILE": str(directory / "web/web.crt")}
        member.extra |= {"PATH": f"{LXD_NODE.parent}:{os.environ['PATH']}", "no_proxy": "*", "NO_PROXY": "*"}
    try:
        yield cluster.start()
        cluster[1].lxc("stop", "--all", "--force", check=False)  # A guest that is still booting ignores a shutdown.
    finally:
        cluster.stop()


def split_image(unified: Path) -> tuple[bytes, bytes]:
    """Return the metadata and the root file system of an image as two tarballs, without PostgreSQL or compression."""
    metadata, rootfs = io.BytesIO(), io.BytesIO()
    with (
        tarfile.open(unified) as source,
        tarfile.open(fileobj=metadata, mode="w", format=tarfile.GNU_FORMAT) as metadata_tar,
        tarfile.open(fileobj=rootfs, mode="w", format=tarfile.GNU_FORMAT) as rootfs_tar,
    ):
        for entry in (entry for entry in source if "postgresql" not in entry.name + entry.linkname):
            target = rootfs_tar if entry.name.startswith("rootfs") else metadata_tar
            content = source.extractfile(entry) if entry.isfile() else None
            entry.name, entry.linkname = (re.sub("^rootfs", ".", name) for name in (entry.name, entry.linkname))
            target.addfile(entry, content)
    return metadata.getvalue(), rootfs.getvalue()


def publish_debian(site: https_server.HttpsSite) -> None:
    """Offer the Debian test image as `debian/12` by the simplestreams protocol."""
    metadata, rootfs = split_image(debian())
    site.files |= {"/lxd.tar.xz": metadata, "/root.tar.xz": rootfs}
    fingerprint = hashlib.sha256(metadata)
    fingerprint.update(rootfs)
    items = {
        "metadata": item("lxd.tar.xz", "lxd.tar.xz", metadata) | {"combined_rootxz_sha256": fingerprint.hexdigest()},
        "rootfs": item("root.tar.xz", "root.tar.xz", rootfs),
    }
    version = {"items": items}
    product = {"aliases": "debian/12", "arch": "amd64", "os": "Debian", "release": "bookworm"}
    products = {"debian:bookworm:amd64:default": product | {"versions": {"20260101_00:00": version}}}
    index = {"datatype": "image-downloads", "path": "streams/v1/images.json", "products": list(products)}
    site.files["/streams/v1/index.json"] = json.dumps({"index": {"images": index}}).encode()
    site.files["/streams/v1/images.json"] = json.dumps({"format": "products:1.0", "products": products}).encode()


def test_tutorial(servers: Cluster, directory: Path) -> None:
    blocks = re.findall(r"```sh\n# On (.+)\n((?s:.*?))```\n(?:\n```text\n((?s:.*?))```)?", TUTORIAL.read_text())
    assert len(blocks) == TUTORIAL.read_text().count("```sh"), "each block must start with '# On SERVER'"
    with https_server.serve(host_of(servers[1]), directory / "web") as site:
        publish_debian(site)
        tokens: dict[str, str] = {}
        for server, commands, expected in blocks:
            if server == INSTALLATION:
                continue
            member = servers.members[SERVERS.index(server)]
            script = commands.replace(IMAGE_SERVER, site.url).replace("TOKEN", tokens.get(server, ""))
            result = subprocess.run(
                [*host_of(member).enter, "bash", "-ec", script],
                env=member.environment,
                cwd=directory,
                input="",
                capture_output=True,
                text=True,
                timeout=scaled_timeout(180),
            )
            assert result.returncode == 0, f"{commands}\n{result.stdout}{result.stderr}"
            assert result.stdout.endswith(expected), commands
            tokens |= dict(re.findall(r"Member (\w+) join token:\n(\S+)", result.stdout))

    assert [one["server_name"] for one in servers[3].get("/1.0/cluster/members?recursion=1")] == list(SERVERS)

    def has_address() -> bool:
        addresses = servers[1].get("/1.0/instances/web/state")["network"]["eth0"]["addresses"]
        return any(address["family"] == "inet" for address in addresses)

    within(scaled_timeout(60), "Debian has booted and got an address by DHCP", has_address)
