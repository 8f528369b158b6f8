"""Client for simplestreams image servers, with a cache of their product lists.

Delta downloads are not supported, since they only save traffic. Servers are contacted only over HTTPS. LXD tries HTTP
first, which fails behind captive portals.
"""

from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import TypeVar
from weakref import WeakValueDictionary

import msgspec
import trio

from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.images.architectures import canonical, host_architectures
from lxdnode.drivers.instance_type import CONTAINER, INSTANCE_TYPES, VIRTUAL_MACHINE
from lxdnode.node import budgets
from lxdnode.node.errors import NodeError
from lxdnode.node.http import client as http_client
from lxdnode.node.http.client import ConnectionOptions
from lxdnode.node.images.files import PARTS
from lxdnode.node.images.http_bodies import Write
from lxdnode.node.images.records import Image, Remote
from lxdnode.node.images.remotes.base import FoundImage, OfferedImage, RemoteFile, fetch, is_fingerprint

_MEMORY_BUDGET, _OBJECT_COST, _COMMA_COST = 64 << 20, 400, 100
"""Memory budget in bytes for all lists of one server, and the estimated decoded cost of each JSON object and each
comma.
"""
_CACHE_TTL = 3600.0
"""Seconds for which a server's listing is cached. It is used for as long again if the server is unreachable."""
_MAX_RESTRICTED_LISTINGS = 2
"""Cached listings per account of restricted clients, who can name any number of servers."""
T = TypeVar("T")
_UBUNTU = "https://cloud-images.ubuntu.com"


class _Entry(msgspec.Struct):
    path: str = ""
    datatype: str = ""
    products: list[str] | None = None


class _Index(msgspec.Struct):
    index: dict[str, _Entry] = {}


class _Item(msgspec.Struct):
    ftype: str = ""
    path: str = ""
    size: int = 0
    sha256: str = ""
    combined_sha256: str = ""
    combined_rootxz_sha256: str = ""
    combined_squashfs_sha256: str = ""
    combined_kvm: str = msgspec.field(default="", name="combined_disk-kvm-img_sha256")
    combined_uefi: str = msgspec.field(default="", name="combined_uefi1-img_sha256")
    combined_disk: str = msgspec.field(default="", name="combined_disk1-img_sha256")


class _Version(msgspec.Struct):
    items: dict[str, _Item] = {}
    label: str = ""


class _Product(msgspec.Struct):
    aliases: str = ""
    arch: str = ""
    os: str = ""
    release: str = ""
    release_title: str = ""
    version: str = ""
    support_eol: str = ""
    versions: dict[str, _Version] = {}


class Products(msgspec.Struct):
    """A simplestreams product list, reduced to the fields that are used."""

    products: dict[str, _Product] = {}


@dataclass(frozen=True)
class _Listed:
    """One version of a simplestreams product, as the image for one instance type."""

    product: _Product
    found: FoundImage
    created_at: float

    def names(self) -> Iterator[str]:
        """Yield the image's aliases. Those without an architecture suffix apply only to the host's architecture."""
        assert self.found.image is not None
        for name in filter(None, self.product.aliases.split(",")):
            if self.found.image.architecture == host_architectures()[0]:
                yield name
            yield f"{name}/{self.product.arch}"


@dataclass(frozen=True)
class Listing:
    """The images on a simplestreams server: images by fingerprint, and fingerprints by alias for each type."""

    images: Mapping[str, FoundImage]
    aliases: Mapping[str, str]
    vm_aliases: Mapping[str, str]

    def find(self, name: str, kind: str = CONTAINER) -> FoundImage:
        """Look up an image by alias or fingerprint prefix. Raise NodeError unless exactly one matches."""
        # Clients name no type for an alias that has only a virtual machine's image.
        aliases = self.vm_aliases if kind == VIRTUAL_MACHINE or name not in self.aliases else self.aliases
        wanted = aliases.get(name, name)
        matching = [candidate for fingerprint, candidate in self.images.items() if fingerprint.startswith(wanted)]
        if not matching or not wanted:
            raise NodeError("The requested image couldn't be found")
        if len(matching) > 1:
            raise NodeError("Provided partial image fingerprint matches more than one image")
        return matching[0]

    def offered(self) -> list[OfferedImage]:
        """Return the images for the host's architecture that have an alias, which are the newest of each product."""
        offered: dict[str, OfferedImage] = {}
        for kind, aliases in ((CONTAINER, self.aliases), (VIRTUAL_MACHINE, self.vm_aliases)):
            for alias, fingerprint in aliases.items():
                found = self.images[fingerprint]
                if found.image and found.image.architecture == host_architectures()[0]:
                    entry = OfferedImage(fingerprint, kind, [], found.image.properties["description"], found.size)
                    offered.setdefault(fingerprint, entry).aliases.append(alias)
        return list(offered.values())


def listing(server: str, products: Sequence[Products]) -> Listing:
    """Build the index of a server's images and aliases from its simplestreams product lists.

    If several releases have the same alias, the first in sort order gets it. The alias points to that release's newest
    image.
    """
    listed = {kind: [one for each in products for one in _listed(server, each, kind)] for kind in INSTANCE_TYPES}
    aliases = {kind: _aliases(server, listed[kind]) for kind in INSTANCE_TYPES}
    images = {one.found.fingerprint: one.found for kind in INSTANCE_TYPES for one in listed[kind]}
    return Listing(images, aliases[CONTAINER], aliases[VIRTUAL_MACHINE])


def _aliases(server: str, listed: list[_Listed]) -> dict[str, str]:
    # Truncate the names: they are compared for every version, and the sort holds the GIL.
    listed.sort(
        key=lambda candidate: (candidate.product.os[:100], candidate.product.release[:100], -candidate.created_at)
    )
    aliases: dict[str, str] = {}
    newest = {
        id(candidate.product): candidate for candidate in reversed(listed)
    }  # A product's other versions have the same aliases.
    for candidate in (candidate for candidate in listed if candidate is newest[id(candidate.product)]):
        for name in candidate.names():
            short = name.removeprefix("ubuntu/") if server.startswith(_UBUNTU) else name
            aliases.setdefault(short, candidate.found.fingerprint)
    return aliases


def _listed(server: str, products: Products, kind: str) -> Iterator[_Listed]:
    for product in products.products.values():
        try:
            architecture = canonical(product.arch)
        except ValueError:
            continue
        for serial, version in product.versions.items():
            remote_image = _found(server, version, kind)
            if (
                remote_image is None
                or not remote_image.size
                or (created_at := _parse_date(serial[:8], "%Y%m%d")) is None
            ):
                continue
            image = _image(product, version, serial, created_at, architecture)
            image = msgspec.structs.replace(image, filename=remote_image.files[0].url.rpartition("/")[2])
            yield _Listed(product, replace(remote_image, image=image), created_at)


def _found(server: str, version: _Version, kind: str) -> FoundImage | None:
    """Return the files of a product version, or None if any are missing.

    A split image is preferred to a single file, and squashfs to a tarball. Incus's servers use their own name in the
    file types.
    """
    by_type = {item.ftype: item for item in version.items.values()}
    metadata = by_type.get("lxd.tar.xz") or by_type.get("incus.tar.xz")
    if metadata and (split := _found_split(server, metadata, by_type, kind)):
        return split
    unified = by_type.get("lxd_combined.tar.gz") or by_type.get("incus_combined.tar.gz")
    if kind != CONTAINER or unified is None or not is_fingerprint(unified.sha256):
        return None
    file = RemoteFile(PARTS[0], f"{server}/{unified.path}", unified.sha256)
    return FoundImage(unified.sha256, size=unified.size, files=(file,))


def _found_split(server: str, metadata: _Item, by_type: Mapping[str, _Item], kind: str) -> FoundImage | None:
    if kind == VIRTUAL_MACHINE:
        combined = {
            "disk-kvm.img": metadata.combined_kvm,
            "uefi1.img": metadata.combined_uefi,
            "disk1.img": metadata.combined_disk,
        }
    else:
        combined = {
            "squashfs": metadata.combined_squashfs_sha256 or metadata.combined_sha256,
            "root.tar.xz": metadata.combined_rootxz_sha256 or metadata.combined_sha256,
        }
    for file_type, fingerprint in combined.items():
        if (root := by_type.get(file_type)) is not None and is_fingerprint(fingerprint):
            both = zip(PARTS, (metadata, root), strict=True)
            files = tuple(RemoteFile(part, f"{server}/{item.path}", item.sha256) for part, item in both)
            return FoundImage(fingerprint, size=metadata.size + root.size, files=files)
    return None


def _image(product: _Product, version: _Version, serial: str, created_at: float, architecture: str) -> Image:
    label = f" ({version.label})" if version.label else ""
    properties = {
        "os": product.os,
        "release": product.release,
        "version": product.version,
        "architecture": product.arch,
        "label": version.label,
        "serial": serial,
        # Truncated, since each version has its own copy.
        "description": f"{product.os:.100} {product.release_title:.100} {product.arch}{label} ({serial})",
    }
    return Image(
        size=0,
        architecture=architecture,
        properties={name: value for name, value in properties.items() if value},
        created_at=created_at,
        expires_at=_parse_date(product.support_eol[:100], "%Y-%m-%d") or 0.0,
    )


def _parse_date(text: str, pattern: str) -> float | None:
    """Parse a UTC date into a Unix timestamp, or return None if it is invalid."""
    try:
        return datetime.strptime(text, pattern).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None


class ListingCache:
    """Cache of the listings of simplestreams servers."""

    def __init__(self) -> None:
        self._entries: dict[tuple[str, ConnectionOptions], tuple[float, Listing, Hashable]] = {}
        self._turns: WeakValueDictionary[Hashable, trio.Lock] = WeakValueDictionary()

    async def get(self, server: str, options: ConnectionOptions) -> Listing:
        """Return a server's listing, from the cache if it is fresh and was fetched with the same connection options.

        Raises:
            NodeError: The server is unreachable and no listing from the last two hours is cached.
        """
        account = budgets.current_account()
        async with self._turns.setdefault(account, trio.Lock()) if account else nullcontext():
            return await self._get(server, options, account)

    async def _get(self, server: str, options: ConnectionOptions, account: Hashable) -> Listing:
        key = server, options
        known, now = self._entries.get(key), trio.current_time()
        if known is not None and now < known[0] + _CACHE_TTL:
            return known[1]
        try:
            listing = await _fetch_listing(server, options)
        except NodeError:
            if known is not None and now < known[0] + 2 * _CACHE_TTL:
                return known[1]
            raise
        self._entries = {candidate: each for candidate, each in self._entries.items() if now < each[0] + 2 * _CACHE_TTL}
        self._entries[key] = now, listing, account
        own = [other for other, entry in self._entries.items() if other[1].destinations and entry[2] == account]
        for oldest in own[:-_MAX_RESTRICTED_LISTINGS]:
            del self._entries[oldest]
        return listing


async def _fetch_listing(server: str, options: ConnectionOptions) -> Listing:
    lists = _ListFetcher(server, options)
    index = await lists.get("streams/v1/index.json", _Index)
    wanted = [entry for entry in index.index.values() if entry.datatype == "image-downloads" and entry.products]
    products = [await lists.get(controller.path, Products) for controller in wanted]
    return await compute(listing, server, products)


class _ListFetcher:
    """Fetches the JSON lists of one server under a shared size limit, because the server controls their number."""

    def __init__(self, server: str, options: ConnectionOptions) -> None:
        self._server = server
        self._connect_options = options
        self._remaining_budget = _MEMORY_BUDGET

    async def get(self, path: str, kind: type[T]) -> T:
        """Fetch and decode one simplestreams JSON file. Raise NodeError if it is missing, invalid or too large."""
        url = f"{self._server}/{path}"
        response = await http_client.fetch(url, self._connect_options, limit=self._remaining_budget)
        if response.status != 200:
            raise NodeError(f"Unable to fetch {url}: {response.status}")
        commas = sum(map(response.body.count, (b",", rb"\u002c", rb"\u002C")))
        self._remaining_budget -= len(response.body) + _OBJECT_COST * response.body.count(b"{") + _COMMA_COST * commas
        if self._remaining_budget < 0:
            raise NodeError(f"{url} lists more than can be kept in memory: the simplestreams size limit was exceeded")
        try:
            return await compute(partial(msgspec.json.decode, response.body, type=kind))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise NodeError(f"{url} is not a valid simplestreams image list: {error}") from None


class SimplestreamsServer:
    """Image server client for the simplestreams protocol."""

    def __init__(self, source: Remote, secret: str, options: ConnectionOptions, listings: ListingCache) -> None:
        if secret:
            raise NodeError("Private images aren't supported by the simplestreams protocol")
        self._server = source.server
        self._type = source.type
        self._connect_options = options
        self._listings = listings

    async def find(self, name: str) -> FoundImage:
        """Look up an image by alias or fingerprint prefix."""
        return (await self._listings.get(self._server, self._connect_options)).find(name, self._type)

    async def download(self, remote_image: FoundImage, write: Write) -> None:
        """Download an image's files, verifying the hash of each, and pass them to `write`."""
        for file in remote_image.files:
            await fetch(file, self._connect_options, write)
