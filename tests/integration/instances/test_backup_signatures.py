"""Backup signatures: own exports import unchanged; modified or foreign ones get no host privileges."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon

pytestmark = pytest.mark.slow

MARKER = b"original content of the marker file"


@pytest.fixture(scope="module")
def exports(cluster: Cluster, cluster_fingerprint: str, directory: Path) -> Iterator[dict[str, Path]]:
    """Exports of a deleted container that has a proxy device, by compression algorithm."""
    member = cluster[1]
    member.lxc("init", cluster_fingerprint, "web", "--target", "m1")
    member.lxc("config", "device", "add", "web", "http", "proxy", "listen=tcp:0.0.0.0:80", "connect=tcp:127.0.0.1:80")
    member.call("POST", "/1.0/containers/web/files?path=/root/marker", MARKER)
    files = {algorithm: directory / f"web.{algorithm}" for algorithm in ("none", "gzip", "zstd", "lzma")}
    for algorithm, file in files.items():
        member.lxc("export", "web", str(file), "--compression", algorithm)
    member.lxc("delete", "web")
    yield files


@pytest.mark.parametrize("algorithm", ["none", "gzip", "zstd", "lzma"])
def test_own_export_is_imported_on_another_member(cluster: Cluster, exports: dict[str, Path], algorithm: str) -> None:
    cluster[2].lxc("import", str(exports[algorithm]))
    imported = cluster[2].get("/1.0/containers/web")
    cluster[2].lxc("delete", "web")
    assert (imported["location"], imported["devices"]["http"]["type"]) == ("m2", "proxy")


def test_export_with_a_modified_file_is_refused(cluster: Cluster, exports: dict[str, Path], tmp_path: Path) -> None:
    modified = tmp_path / "modified.tar"
    modified.write_bytes(exports["none"].read_bytes().replace(MARKER, MARKER.upper()))
    with pytest.raises(AssertionError, match="device http.*not an unmodified export of this cluster"):
        cluster[1].lxc("import", str(modified))


def test_export_of_another_cluster_is_refused(server: Daemon, fingerprint: str, exports: dict[str, Path]) -> None:
    server.lxc("init", fingerprint, "own")
    server.post("/1.0/containers/own/backups", {"name": "creates-a-key", "compression_algorithm": "none"})
    with pytest.raises(AssertionError, match="device http.*not an unmodified export of this cluster"):
        server.lxc("import", str(exports["gzip"]))


@pytest.mark.usefixtures("exports")
def test_history_hides_the_signing_key(cluster: Cluster) -> None:
    info = cluster[3].command("history", "--object", "settings/secrets/backups.signing_key", "--diff").stdout
    assert b"+(hidden)" in info
