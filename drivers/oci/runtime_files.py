"""The programs, mount points and volume owners that an application needs in its container. All functions block."""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from itertools import chain
from pathlib import Path, PurePosixPath

from msgspec.structs import replace

from lxdnode.drivers.device_parts import Mount, Part
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.files import Attributes, Root
from lxdnode.drivers.oci.process import User

TOOLS = "/dev/.lxd-node"
"""Where the container sees `init`, its `command` file, `busybox` and `network.sh`."""
GENERATED = ("hostname", "hosts", "resolv.conf")
"""The files of /etc that are covered with generated ones."""
_ELF_HEADERS_SIZE = 4096
_LOST_AND_FOUND = "lost+found"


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


def create_mount_points(image: Root, directories: Iterable[str]) -> None:
    """Create the standard mount points and further directories, before the root file system may become read-only."""
    for directory in ("/dev", "/etc", "/proc", "/sys", *directories):
        create_directory(image, directory, Attributes(mode=0o755))
    for path in (f"/etc/{name}" for name in GENERATED):
        with suppress(FileNotFoundError):
            if image.status(path).type == "symlink":
                image.delete(path)
        if not image.exists(path):
            with open(image.create(path, Attributes(mode=0o644)), "wb"):
                pass


def resolve_var_run(image: Root, part: Part) -> Part:
    """Move a mount from /var/run to /run if the image has the usual symlink, through which liblxc would not mount.

    Other symlinks are not followed, so that an image cannot choose where a disk is mounted.
    """
    if isinstance(part, Mount) and (path := PurePosixPath("/", part.path)).is_relative_to("/var/run"):
        with suppress(OSError):
            if image.read_link("/var/run").rstrip("/") in ("/run", "../run"):
                return replace(part, path=str("/" / path.relative_to("/var")))
    return part


def create_directory(root: Root, path: str, attributes: Attributes) -> None:
    """Create a directory and its parents, as far as they are missing."""
    # Lazily, because the parents of a client's long path would not fit in memory together.
    for directory in chain(map(str, reversed(PurePosixPath(path).parents)), [path]):
        if not root.exists(directory):
            root.make_directory(directory, attributes)


def give_empty_volume(container: Root, image: Root, path: str, user: User) -> None:
    """Give an empty, root-owned volume at `path` to the application's user, with the mode of the directory below it.

    If that user is root, the volume gets the directory's owner too, since such applications drop their privileges.
    """
    status = container.status(path)
    if status.type != "directory" or status.uid or status.gid:
        return
    try:
        names = container.list(path)
        if names == [_LOST_AND_FOUND]:  # Databases refuse a directory that has it. fsck creates it again.
            container.delete(f"{path}/{_LOST_AND_FOUND}")
        elif names:
            return
    except OSError:  # One of the two has files.
        return
    below = Attributes(0, 0, 0o755)
    with suppress(OSError):  # The mount point is on another disk.
        covered = image.status(path)
        below = Attributes(covered.uid, covered.gid, covered.mode | 0o700)
    container.make_directory(path, Attributes(user.uid, user.gid, below.mode) if user.uid else below)
