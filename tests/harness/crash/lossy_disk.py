"""A loop-backed ext4 disk that loses unsynced writes on a simulated power cut, and can be filled.

SIGKILL alone keeps the page cache, so a power cut is simulated by copying the backing file. The caller must stop the
daemon first.
"""

import os
from contextlib import suppress
from pathlib import Path

from tests.harness.namespaces import run

_BLOCK = 1 << 16


class LossyDisk:
    """A file system mounted at `directory` from the image DIRECTORY.disk."""

    def __init__(self, directory: Path, size: str = "96M") -> None:
        self._directory = directory
        self._size = size
        self._image = Path(f"{directory}.disk")
        self._kept = Path(f"{directory}.kept")
        self._ballast = directory / "ballast"
        self._is_filled = False

    def create(self) -> None:
        """Create and mount an empty file system."""
        self._directory.mkdir(mode=0o711, parents=True)
        run("truncate", "-s", self._size, str(self._image))
        run("mkfs.ext4", "-q", "-F", "-E", "lazy_itable_init=0", str(self._image))
        self._mount()

    def cut_power(self) -> None:
        """Discard unsynced writes. The long ext4 commit interval keeps writeback from racing with the copy."""
        self.freeze()
        self.unmount()
        self.thaw()

    def freeze(self) -> None:
        """Save the current on-disk state. Writes made between now and the unmount are lost."""
        run("cp", "--sparse=always", str(self._image), str(self._kept))

    def thaw(self) -> None:
        """Mount the saved state."""
        self._kept.rename(self._image)
        self._mount()
        # Deleting the ballast may have been lost, but a sync would also persist the daemon's writes.
        if not self._is_filled:
            self.free()

    def _mount(self) -> None:
        run("mount", "-o", "loop,commit=300", str(self._image), str(self._directory))
        self._directory.chmod(0o711)

    def unmount(self) -> None:
        run("umount", "-l", str(self._directory), check=False)

    def fill(self) -> None:
        """Use up all free space."""
        self._is_filled = True
        for size in (_BLOCK, 256):
            with open(self._ballast, "ab", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(size))

    def free(self) -> None:
        """Free the space taken by `fill`, also across power cuts."""
        self._is_filled = False
        self._ballast.unlink(missing_ok=True)

    def flip(self, chance: float) -> str:
        """Flip a bit in a log segment or the newest snapshot and return the file's name.

        `chance`, between 0 and 1, selects the file and the offset.
        """
        files = sorted((self._directory / "raft").glob("journal-*[0-9]"))
        files += sorted((self._directory / "raft").glob("snapshot-*[0-9]"))[-1:]
        path = files[int(chance * len(files))]
        position = int(chance * 7919 % 1 * path.stat().st_size)
        with open(path, "r+b") as file:
            file.seek(position)
            byte = file.read(1)[0]
            file.seek(position)
            file.write(bytes([byte ^ 8]))
            os.fsync(file.fileno())
        return path.name
