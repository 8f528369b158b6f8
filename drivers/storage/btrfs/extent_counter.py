"""A program that adds up the extents of btrfs subvolumes, and counts each extent only once.

The first argument is the descriptor of a directory in the file system, and the others are subvolume IDs. For each ID,
the program prints a line with two numbers, which include the nested subvolumes: the bytes of the extents that no
earlier subvolume has used, and the bytes of the small files that btrfs stores in its metadata.

The program reads the kernel's trees by ID, and writes nothing. It opens no path, so a container cannot mislead or block
it with symlinks, FIFOs or deep directories. It imports only the standard library, in order to start quickly.

Rejected: `du` and `btrfs filesystem du`. Both report 200 MiB for a file that is compressed to 1 MiB, and 4 KiB for a
truncated file that still holds an extent of 50 MiB. Neither can tell what several snapshots take together.
"""

import fcntl
import os
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator

_SEARCH = 0xC0709411
_REQUEST = struct.Struct("7Q3I36xQ")
"""Tree; lowest and highest object, offset, transaction and item type; number of items; size of the buffer."""
_FOUND = struct.Struct("64xI")
_HEADER = struct.Struct("8xQQII")
"""The object, offset, type and length of an item that was found."""
_BUFFER_SIZE = 256 << 10
_MAX_ITEMS = 4096
_ANY = 2**64 - 1
_ROOT_TREE = 1
_FILE_EXTENT, _ROOT_ITEM, _ROOT_REF = 108, 132, 156
_ROOT = struct.Struct("<263x16s16xQQ")
"""The UUID of the subvolume of which this is a snapshot, and the transactions of its last change and its creation."""
_EXTENT = struct.Struct("<21xQQ")
"""The address and the size of an extent on disk. Both are 0 for a hole."""
_TYPE_AT, _INLINE, _INLINE_DATA_AT = 20, 0, 21
_SECTOR = 4096
_SECTORS_PER_BITMAP = 1 << 18
_LISTINGS = 3
"""Times to list the nested subvolumes. The copies in a replica are replaced by new ones every few seconds."""


class _Counter:
    """Counts the extents in one file system."""

    def __init__(self, directory: int) -> None:
        self._directory = directory
        self._seen = defaultdict[int, bytearray](lambda: bytearray(_SECTORS_PER_BITMAP // 8))
        """A bit for each sector at which a counted extent begins: 32 MiB per TiB, however many extents there are."""
        self._counted_until = dict[bytes, int]()
        """By the UUID of a subvolume, the transaction that created its newest snapshot that has been counted."""
        self.extent_bytes = 0
        self.inline_bytes = 0

    def add_with_nested(self, top: int) -> None:
        """Count a subvolume and all subvolumes in it. Those that have been deleted meanwhile are skipped."""
        done = set[int]()
        for _ in range(_LISTINGS):
            is_complete = True
            for number in sorted(self._family(top) - done):
                done.add(number)
                try:
                    self._add(number)
                except FileNotFoundError:
                    is_complete = False
            if is_complete:
                return

    def _family(self, top: int) -> set[int]:
        found = {top}
        unlisted = [top]
        while unlisted:
            children = {offset for offset, _item in self._items(_ROOT_TREE, _ROOT_REF, unlisted.pop())}
            unlisted += children - found
            found |= children
        return found

    def _add(self, number: int) -> None:
        roots = [_ROOT.unpack_from(item) for _offset, item in self._items(_ROOT_TREE, _ROOT_ITEM, number)]
        if not roots:
            raise FileNotFoundError
        source, changed, created = roots[0]
        # What is older than an earlier snapshot of the same subvolume is also in that snapshot, and need not be read.
        earlier = self._counted_until.get(source, 0)
        for _offset, item in self._items(number, _FILE_EXTENT, since=earlier if earlier <= created else 0):
            if item[_TYPE_AT] == _INLINE:
                self.inline_bytes += len(item) - _INLINE_DATA_AT
            else:
                self._add_extent(*_EXTENT.unpack_from(item))
        if any(source) and changed <= created:
            self._counted_until[source] = max(earlier, created)

    def _add_extent(self, address: int, size: int) -> None:
        index, sector = divmod(address // _SECTOR, _SECTORS_PER_BITMAP)
        bitmap = self._seen[index]
        bit = 1 << sector % 8
        if not bitmap[sector // 8] & bit:
            bitmap[sector // 8] |= bit
            self.extent_bytes += size

    def _items(self, tree: int, kind: int, owner: int = 0, since: int = 0) -> Iterator[tuple[int, bytearray]]:
        """Yield (offset, data) for a tree's items of one type.

        Args:
            owner: The object whose items are wanted, or 0 for all objects.
            since: Skip the tree blocks that were last written before this transaction.

        Raises:
            FileNotFoundError: The tree's subvolume has been deleted.
        """
        buffer = bytearray(_REQUEST.size + _BUFFER_SIZE)
        first = owner
        first_kind = kind
        offset = 0
        while offset <= _ANY:
            bounds = (first, owner or _ANY, offset, _ANY, since, _ANY, first_kind, kind)
            _REQUEST.pack_into(buffer, 0, tree, *bounds, _MAX_ITEMS, _BUFFER_SIZE)
            fcntl.ioctl(self._directory, _SEARCH, buffer)
            [count] = _FOUND.unpack_from(buffer)
            if not count:
                return
            position = _REQUEST.size
            for _ in range(count):  # The kernel returns all types between the lowest and the highest key.
                first, offset, first_kind, length = _HEADER.unpack_from(buffer, position)
                position += _HEADER.size + length
                if first_kind == kind:
                    yield offset, buffer[position - length : position]
            offset += 1


def _main() -> None:
    counter = _Counter(os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=int(sys.argv[1])))
    for number in sys.argv[2:]:
        counter.extent_bytes = 0
        counter.inline_bytes = 0
        counter.add_with_nested(int(number))
        sys.stdout.write(f"{counter.extent_bytes} {counter.inline_bytes}\n")


if __name__ == "__main__":
    _main()
