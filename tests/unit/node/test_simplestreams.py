"""Interpretation of simplestreams indexes: version selection, aliases and resource limits."""

import time

import msgspec
import pytest

from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.connection import HttpResponse
from lxdnode.node.images.remotes.simplestreams import Listing, Products, _ListFetcher, listing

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
    return listing(server, [msgspec.convert({"products": named}, Products)])


def product(aliases: str = "x", arch: str = "amd64", **more: object) -> dict[str, object]:
    return {"aliases": aliases, "arch": arch, "os": "X", "release": "1", **more}


def test_squashfs_and_its_specific_hash_are_preferred() -> None:
    versions = {"20180720": version(combined_squashfs_sha256=A, combined_rootxz_sha256=B, combined_sha256=C)}
    result = read(product(versions=versions)).find("x")
    assert (result.fingerprint, result.size) == (A, 30)
    assert [(file.part, file.url, file.sha256) for file in result.files] == [
        ("metadata", f"{SERVER}/d/lxd.tar.xz", "m"),
        ("rootfs", f"{SERVER}/d/root.squashfs", "s"),
    ]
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
    assert (result.images, result.aliases) == ({}, {})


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


def test_long_product_name_is_not_copied_per_version() -> None:
    versions = {f"20180101_{number}": version(combined_sha256=f"{number:064}") for number in range(50)}
    result = read(product(os="x" * 2**20, release_title="y" * 2**20, versions=versions))
    assert 0 < sum(len(one.image.properties["description"]) for one in result.images.values() if one.image) < 2**20


@pytest.mark.parametrize("key", ["os", "release", "support_eol"])
def test_long_product_field_is_not_processed_per_version(key: str) -> None:
    """A sort holds the GIL, so a slow one blocks every thread."""
    count = 50 if key == "support_eol" else 3000
    versions = {f"{2000 + number * 7919 % 3001}0101": version(combined_sha256=A) for number in range(count)}

    def seconds(length: int) -> float:
        products = [product(versions=versions) | {key: "x" * length + end} for end in ("x", "x")]
        started = time.thread_time()
        read(*products)
        return time.thread_time() - started

    # Under coverage, the versions alone can take a second.
    assert seconds(12 << 20) < max(1, 2 * seconds(1))


async def test_index_with_invalid_utf8_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    async def ask(*_arguments: object, limit: int) -> HttpResponse:
        return HttpResponse(200, {}, b'{"products": {"\xff": {}}}')

    monkeypatch.setattr(http_client, "fetch", ask)
    with pytest.raises(NodeError, match="is not a valid simplestreams image list"):
        await _ListFetcher(SERVER, http_client.ConnectionOptions()).get("images.json", Products)
