"""Interpretation of simplestreams indexes: version selection, aliases and properties."""

import io
import json

import pytest

from lxdnode.node.errors import NodeError
from lxdnode.node.images.remotes.simplestreams_listing import Listing
from lxdnode.node.images.remotes.simplestreams_reader import read_listing
from tests.harness.fakes.simplestreams import INDEX

A, B, C = ("a" * 64, "b" * 64, "c" * 64)
SERVER = "https://images.example"


def version(**combined: str) -> dict[str, object]:
    """Return a product version with both a squashfs and a tarball rootfs."""
    return {
        "items": {
            "1": {"ftype": "lxd.tar.xz", "path": "d/lxd.tar.xz", "size": 10, "sha256": "m", **combined},
            "2": {"ftype": "root.tar.xz", "path": "d/root.tar.xz", "size": 30, "sha256": "t"},
            "3": {"ftype": "squashfs", "path": "d/root.squashfs", "size": 20, "sha256": "s"},
            "4": {"ftype": "disk1.img", "path": "d/disk1.img", "size": 99, "sha256": "d"},
        }
    }


def read(*products: dict[str, object], server: str = SERVER) -> Listing:
    named = {str(number): product for number, product in enumerate(products)}
    files = {"streams/v1/index.json": INDEX, "images.json": json.dumps({"products": named}).encode()}
    return read_listing(server, lambda path: io.BytesIO(files[path]))


def product(aliases: str = "x", arch: str = "amd64", **more: object) -> dict[str, object]:
    return {"aliases": aliases, "arch": arch, "os": "X", "release": "1", **more}


def test_squashfs_and_its_specific_hash_are_preferred() -> None:
    versions = {"20180720": version(combined_squashfs_sha256=A, combined_rootxz_sha256=B, combined_sha256=C)}
    result = read(product(versions=versions)).find("x")
    assert (result.fingerprint, result.size) == (A, 30)
    assert [(file.path, file.sha256) for file in result.files] == [("d/lxd.tar.xz", "m"), ("d/root.squashfs", "s")]
    common = {"20180720": version(combined_rootxz_sha256=B, combined_sha256=C)}
    assert read(product(versions=common)).find("x").fingerprint == C
    tarball = {"20180720": version(combined_rootxz_sha256=B)}
    assert read(product(versions=tarball)).find("x").files[1].sha256 == "t"


def test_alias_resolves_to_newest_version() -> None:
    versions = {f"2018072{day}": version(combined_sha256=one) for day, one in ((1, A), (3, B), (2, C))}
    result = read(product(aliases="x,y/z", versions=versions))
    assert {name: result.find(name).fingerprint for name in ("x", "x/amd64", "y/z", "aaa", C)} == {
        "x": B, "x/amd64": B, "y/z": B, "aaa": A, C: C,
    }  # fmt: skip


def test_shared_alias_resolves_to_newer_product() -> None:
    old = product(versions={"20180101": version(combined_sha256=A)})
    new = product(versions={"20200101": version(combined_sha256=B)})
    assert read(old, new).find("x/amd64").fingerprint == read(new, old).find("x/amd64").fingerprint == B


def test_alias_without_architecture_uses_host_architecture(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("platform.machine", lambda: "x86_64")
    arm = product(arch="arm64", versions={"20200101": version(combined_sha256=A)})
    intel = product(versions={"20180101": version(combined_sha256=B)})
    result = read(arm, intel)
    assert result.find("x").fingerprint == B
    assert result.find("x/arm64").fingerprint == A


def test_invalid_versions_are_skipped() -> None:
    no_root = {"items": {"1": {"ftype": "lxd.tar.xz", "path": "p", "size": 1, "sha256": "m", "combined_sha256": A}}}
    versions = {
        "2018": version(combined_sha256=A),
        "notadate": version(combined_sha256=A),
        "20180101": version(),
        "20180102": version(combined_sha256="../../etc/passwd"),
        "20180103": no_root,
        "20180104": {"items": {}},
    }
    result = read(product(versions=versions), product(arch="z80", versions={"20180101": version(combined_sha256=A)}))
    assert ([block.fingerprints for block in result.blocks], result.aliases) == ([""], {})


def test_missing_or_ambiguous_image_gives_lxd_error() -> None:
    versions = {"20180101": version(combined_sha256="1" + A[1:]), "20180102": version(combined_sha256="1" + B[1:])}
    result = read(product(versions=versions))
    with pytest.raises(NodeError, match="^Provided partial image fingerprint matches more than one image$"):
        result.find("1")
    for name in ("2", ""):
        with pytest.raises(NodeError, match="^The requested image couldn't be found$"):
            result.find(name)


def test_ubuntu_prefix_is_stripped_on_ubuntu_server() -> None:
    versions = {"20180101": version(combined_sha256=A)}
    ubuntu = read(product(aliases="ubuntu/18.04,18.04", versions=versions), server="https://cloud-images.ubuntu.com/x")
    assert "ubuntu/18.04" not in ubuntu.aliases and ubuntu.find("18.04").fingerprint == A
    assert "ubuntu/18.04" in read(product(aliases="ubuntu/18.04", versions=versions)).aliases


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        ("20261230_05:24", "20261230_17:10"),
        ("20261230_0524", "20261230_1710"),
        ("202612300524", "202612301710"),
        ("20261230", "20261230.1"),
        ("20261230.9", "20261230.10"),
        ("20261230_23:00", "20261231"),
    ],
)
def test_alias_resolves_to_newest_build_of_a_day(older: str, newer: str) -> None:
    builds = [(older, version(combined_sha256=A)), (newer, version(combined_sha256=B))]
    for order in (builds, builds[::-1]):
        assert read(product(versions=dict(order))).find("x").fingerprint == B
        assert read(*(product(versions=dict([build])) for build in order)).find("x").fingerprint == B


@pytest.mark.parametrize("key", ["requirements", "lxd_requirements"])
def test_requirements_and_variant_become_properties(key: str) -> None:
    listed = product(versions={"20180101": version(combined_sha256=A)}, variant="cloud", release_title="One")
    properties = read(listed | {key: {"secureboot": "false"}}).find("x").properties
    assert (properties["requirements.secureboot"], properties["variant"]) == ("false", "cloud")
    assert properties["description"] == "X One amd64 (cloud) (20180101)"


@pytest.mark.parametrize(
    ("stated", "container", "vm", "offered"),
    [
        ("", True, True, "container"),
        ("container", True, False, "container"),
        ("virtual-machine", False, True, "virtual-machine"),
    ],
)
def test_unified_image_has_the_stated_type(stated: str, container: bool, vm: bool, offered: str) -> None:
    unified = {"ftype": "incus_combined.tar.gz", "path": "p", "size": 1, "sha256": A, "combined_type": stated}
    result = read(product(versions={"20180101": {"items": {"1": unified}}}))
    assert ("x/amd64" in result.aliases, "x/amd64" in result.vm_aliases) == (container, vm)
    assert [image.type for image in result.offered] == [offered]


def test_disk_is_preferred_to_newer_unified_image_of_unknown_type() -> None:
    unified = {"items": {"1": {"ftype": "incus_combined.tar.gz", "path": "p", "size": 1, "sha256": A}}}
    result = read(product(versions={"20180101": version(**{"combined_disk1-img_sha256": B}), "20190101": unified}))
    assert (result.find("x").fingerprint, result.find("x", "virtual-machine").fingerprint) == (A, B)


def test_every_build_is_found_by_its_fingerprint() -> None:
    versions = {f"20180101.{number}": version(combined_sha256=f"{number:064}") for number in range(250)}
    result = read(product(versions=versions))
    assert [result.find(f"{number:064}").properties["serial"] for number in range(250)] == list(versions)


@pytest.mark.parametrize("more", [{"os": "x" * 10_000}, {"requirements": {str(key): "1" for key in range(1000)}}])
def test_build_that_is_too_large_for_a_record_is_skipped(more: dict[str, object]) -> None:
    assert read(product(versions={"20180101": version(combined_sha256=A)}) | more).aliases == {}
