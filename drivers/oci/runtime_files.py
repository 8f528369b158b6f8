"""The programs, mount points and volume owners that an application needs in its container. All functions block."""

import errno
import os
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path, PurePosixPath

from lxdnode.drivers.device_parts import Mount
from lxdnode.drivers.errors import DriverError, InvalidSetting
from lxdnode.drivers.linux.files import Attributes, Root
from lxdnode.drivers.linux.idmap import IdMap
from lxdnode.drivers.oci import mount_paths
from lxdnode.drivers.oci.invocation import TOOLS, User

GENERATED = ("hostname", "hosts", "resolv.conf")
"""The files of /etc that are covered with generated ones."""
LOST_AND_FOUND = "lost+found"
_ELF_HEADERS_SIZE = 4096
_MAX_VOLUMES = 1024


def find_busybox() -> Path:
    """Return the host's statically linked BusyBox, or raise DriverError."""
    if path := shutil.which("busybox"):
        with open(path, "rb") as program:
            if b"/ld" not in program.read(_ELF_HEADERS_SIZE):  # The path of a dynamic linker follows the headers.
                return Path(path).resolve()
    raise DriverError("Application containers need a static BusyBox. Install the package busybox-static")


def install_tools(directory: Path, *, is_privileged: bool) -> list[Mount]:
    """Fill a container's own host directory, and return the mounts that make it `TOOLS`."""
    here = Path(__file__).parent
    programs = {"init": here / "_init", "busybox": find_busybox()}
    # Mounted programs share their memory, but a privileged container could overwrite them.
    mounted = {} if is_privileged else programs
    for name, source in (programs | {"network.sh": here / "network.sh"}).items():
        (directory / name).write_bytes(b"" if name in mounted else source.read_bytes())
        (directory / name).chmod(0o755)
    sources = {TOOLS: directory} | {f"{TOOLS}/{name}": source for name, source in mounted.items()}
    return [Mount(source, path, ("bind", "ro"), locked=True) for path, source in sources.items()]


def create_standard_mount_points(image: Root) -> None:
    """Create the mount points that every application has, before the root file system may become read-only."""
    for directory in ("/dev", "/etc", "/proc", "/sys"):
        create_directory(image, directory, Attributes(mode=0o755))
    for path in (f"/etc/{name}" for name in GENERATED):
        with suppress(FileNotFoundError):
            if image.status(path).type == "symlink":
                image.delete(path)
        if not image.exists(path):
            with open(image.create(path, Attributes(mode=0o644)), "wb"):
                pass


def place_mounts(image: Root, mounts: Iterable[Mount], idmap: IdMap) -> dict[str, str]:
    """Return the path without symlinks for the path of each mount, and create those that are in the image itself.

    Args:
        idmap: The container's ID map.
    """
    by_path = {mount.path: mount for mount in mounts}
    readers = {path: partial(_read_link, mount, idmap) for path, mount in by_path.items()}
    targets = mount_paths.resolve_all(image.read_link, readers)
    covering = {"/dev", "/proc", "/sys", *targets.values()}
    for path, target in targets.items():
        if image.exists(target) or not covering.isdisjoint(map(str, PurePosixPath(target).parents)):
            continue
        is_directory = by_path[path].source.is_dir()
        create_directory(image, target if is_directory else str(PurePosixPath(target).parent), Attributes(mode=0o755))
        if not is_directory:
            os.close(image.create(target, Attributes(mode=0o644)))
    return targets


def _read_link(mount: Mount, idmap: IdMap, path: str) -> str:
    """Read a symlink in the source of a mount, as far as the container's root user could."""
    source = Path(os.path.realpath(mount.source))
    if source.is_relative_to("/proc"):
        return mount_paths.no_links(path)
    with Root(source, () if "idmap=container" in mount.options else idmap) as root:
        return root.read_link(path)


def create_volume_paths(container: Root, paths: Collection[str], user: User) -> None:
    """Create the missing directories of an image's `VOLUME`, for the application's user."""
    if len(paths) > _MAX_VOLUMES:
        raise InvalidSetting(f"The image has more than {_MAX_VOLUMES} VOLUME paths. Correct image.oci.config")
    for path in sorted(paths):
        # The application may do without one that is on a read-only disk, for example.
        with suppress(OSError, InvalidSetting):
            if not container.exists(path):
                target = mount_paths.resolve_in(container, path)
                create_directory(container, str(PurePosixPath(target).parent), Attributes(mode=0o755))
                container.make_directory(target, Attributes(user.uid, user.gid, 0o755))


def create_directory(root: Root, path: str, attributes: Attributes) -> None:
    """Create a directory and its parents, as far as they are missing."""
    # Lazily, because the parents of a client's long path would not fit in memory together.
    for directory in chain(map(str, reversed(PurePosixPath(path).parents)), [path]):
        if not root.exists(directory):
            root.make_directory(directory, attributes)


def create_working_directory(container: Root, image: Root, path: str, user: User) -> None:
    """Create a missing working directory for the application's user, also in a read-only root file system."""
    attributes = Attributes(user.uid, user.gid, 0o755)
    try:
        create_directory(container, path, attributes)
    except OSError as error:
        if error.errno != errno.EROFS:
            raise
        create_directory(image, path, attributes)
        if not container.exists(path):  # It is on a read-only disk.
            raise


def give_empty_volume(container: Root, image: Root, path: str, user: User) -> None:
    """Give the empty volume at `path` to the application's user if root owns it, with the mode of the directory below.

    If that user is root, the volume gets the directory's owner too, since such applications drop their privileges.
    """
    status = container.status(path)
    if status.type != "directory" or status.uid or status.gid:
        return
    with suppress(OSError):  # Databases refuse a directory that has it. fsck creates it again.
        container.delete(f"{path}/{LOST_AND_FOUND}")
    below = Attributes(0, 0, 0o755)
    with suppress(OSError):  # The mount point is on another disk.
        covered = image.status(path)
        below = Attributes(covered.uid, covered.gid, covered.mode | 0o700)
    container.make_directory(path, Attributes(user.uid, user.gid, below.mode) if user.uid else below)
