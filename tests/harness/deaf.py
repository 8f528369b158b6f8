"""Root inside a container who mounts a file system that stops answering: whoever looks into it waits for ever.

Run in the user namespace of a container with the file of its mount namespace and a path there. A file system of its own
(FUSE) is closed to processes of the host; below an overlay it is not. With the word `file` as well it has one of that
name, and answers everything but that somebody closes it.

With the number of a process alone it writes where that does, from memory that is never there: the kernel holds the lock
of the pipe or terminal. With a directory alone it lists that into such memory, while somebody waits to make something
there: then the kernel lets nobody look for a name that it does not remember. With a slash at its end nobody waits.

Without a path it locks the memory of a process instead, so that nobody can read its command line: whoever may use
/dev/fuse can, in namespaces of his own."""

import ctypes
import mmap
import os
import struct
import sys
import threading
import time
from pathlib import Path

_CLONE_NEWNS, _PIDFD_GETFD, _DIRECTORY = 0x20000, 438, 0o40755
_LOOKUP, _GETATTR, _OPEN, _READ, _STATFS, _INIT, _OPENDIR, _READDIR, _RELEASEDIR = 1, 3, 14, 15, 17, 26, 27, 28, 29
_FLUSH = 25
_NOT_THERE, _FAILED, _NOT_SERVED = 2, 5, 38
_PLACE = "/etc/hostname"
"""Any file."""
_FILE, _SIZE = 0o100644, 4096


def _attributes(mode: int, size: int) -> bytes:
    return struct.pack("<QII6Q10I", 0, 0, 0, 1, size, 0, 0, 0, 0, 0, 0, 0, mode, 1, 0, 0, 0, 0, 0)


_ANSWERS = {
    _INIT: struct.pack("<4I2H2I2H8I", 7, 31, 65536, 0, 12, 9, 65536, 1, 0, 0, *[0] * 8)[:64],
    _GETATTR: _attributes(_DIRECTORY, 0),
    _STATFS: bytes(80),
    _OPEN: bytes(16),
    _OPENDIR: bytes(16),
    _READDIR: b"",
    _RELEASEDIR: b"",
}
_LARGE = 2 << 20
_OF_FILE = {
    _LOOKUP: struct.pack("<4Q2I", 2, 0, 1, 1, 0, 0) + _attributes(_FILE, _LARGE)[16:],
    _GETATTR: _attributes(_FILE, _LARGE),
    _OPEN: struct.pack("<QII", 1, 1, 0),  # What is read goes by no cache, so that it may come in parts.
    _READ: bytes(4096),
}
"""To who asks for a file, or looks for one."""
_libc = ctypes.CDLL(None, use_errno=True)


def _mount(source: bytes, target: str, kind: bytes, options: str) -> None:
    if _libc.mount(source, target.encode(), kind, 0, options.encode()):
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), target)


def _answer(requests: int, answers: dict[int, bytes], of_file: dict[int, bytes] | None = None, never: int = 0) -> int:
    """Answers one request, if there is one; returns its kind. `of_file`: the answers to who asks for a file, or looks
    for one. `never`: the kind that gets none."""
    try:
        request = os.read(requests, 1 << 17)
    except BlockingIOError:
        time.sleep(0.001)
        return 0
    _, kind, unique, node = struct.unpack_from("<IIQQ", request)
    if kind == never:
        return int(kind)
    body = (answers | (of_file or {}) if node > 1 or kind == _LOOKUP else answers).get(kind)
    error = 0 if body is not None else -{_LOOKUP: _NOT_THERE, _READ: _FAILED}.get(kind, _NOT_SERVED)
    os.write(requests, struct.pack("<IiQ", 16 + len(body or b""), error, unique) + (body or b""))
    return int(kind)


def _serve_place() -> int:
    """Has a file system of ours at `_PLACE`, which is a file; returns where its requests come."""
    requests = os.open("/dev/fuse", os.O_RDWR)
    _mount(b"none", _PLACE, b"fuse", f"fd={requests},rootmode=100000,user_id=0,group_id=0")
    return requests


_pages: list[mmap.mmap] = []
"""What is mapped, for as long as this process lives."""


def _map_place() -> int:
    """The address of its first page."""
    with open(_PLACE, "rb") as file:
        _pages.append(mmap.mmap(file.fileno(), _SIZE, flags=mmap.MAP_PRIVATE))
    return ctypes.addressof(ctypes.c_char.from_buffer(_pages[-1]))


def hold_lock(target: str) -> None:
    """Says when the kernel waits for the memory."""
    is_process = target.isdigit()
    held = _libc.syscall(_PIDFD_GETFD, os.pidfd_open(int(target)), 1, 0) if is_process else os.open(target, os.O_RDONLY)
    assert held >= 0 and _libc.unshare(_CLONE_NEWNS) == 0
    requests = _serve_place()
    if not os.fork():
        os.close(requests)  # All ends with who answers.
        (_libc.write if is_process else _libc.getdents64)(held, ctypes.c_void_p(_map_place()), _SIZE)
        os._exit(0)
    while _answer(requests, _ANSWERS | {_GETATTR: _attributes(_FILE, _SIZE)}, never=_READ) != _READ:
        continue
    if not is_process and not target.endswith("/"):
        _wait_for_room(target, requests)
    print("deaf", flush=True)
    time.sleep(60)


def _wait_for_room(directory: str, requests: int) -> None:
    """Has a process make something in a directory that somebody lists. Not a thread: it could not be killed, and
    `requests` would not end. Newer kernels do not let it wait in control groups: it ends there."""
    child = os.fork()
    if not child:
        os.close(requests)
        Path(directory, "new").mkdir()
        os._exit(0)
    while Path(f"/proc/{child}/stat").read_text().rpartition(") ")[2][0] not in "DZ":
        time.sleep(0.001)


def lock_memory() -> None:
    """Says when it is locked. The kernel lets the lock go for the first reads of a page, and holds it for the third."""
    requests = _serve_place()
    if not os.fork():
        _touch()
    reads = 0
    while reads < 2:
        reads += _answer(requests, _ANSWERS | {_GETATTR: _attributes(_FILE, _SIZE)}) == _READ
    time.sleep(0.2)  # It asks for the third time, and the other thread waits for the lock.
    print("deaf", flush=True)
    time.sleep(60)


def _touch() -> None:
    """One thread waits for a page of the file, another one to change the memory, and who reads that waits for both."""
    threading.Thread(target=_libc.strlen, args=(ctypes.c_void_p(_map_place()),)).start()
    while True:
        mmap.mmap(-1, _SIZE).close()


def main(namespace: str, path: str, file: str = "") -> None:
    """Says when it has stopped to answer, or has the `file`."""
    assert _libc.setns(os.open(namespace, os.O_RDONLY), _CLONE_NEWNS) == 0
    for folder in ("/tmp/deaf", "/tmp/empty"):
        os.makedirs(folder, exist_ok=True)  # noqa: PTH103
    requests = os.open("/dev/fuse", os.O_RDWR)
    _mount(b"none", "/tmp/deaf", b"fuse", f"fd={requests},rootmode=40000,user_id=0,group_id=0")
    child = os.fork()
    if not child:
        _mount(b"none", path, b"overlay", "lowerdir=/tmp/deaf:/tmp/empty")
        os._exit(0)
    os.set_blocking(requests, False)
    while os.waitpid(child, os.WNOHANG) == (0, 0):
        _answer(requests, _ANSWERS)
    print("deaf", flush=True)
    end = time.monotonic() + 60
    while time.monotonic() < end:
        _answer(requests, _ANSWERS, _OF_FILE, never=_FLUSH) if file else time.sleep(1)


if __name__ == "__main__":
    (lock_memory, hold_lock, main, main)[len(sys.argv) - 1](*sys.argv[1:])
