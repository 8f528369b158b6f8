"""The way from a container's init to its files, its namespaces and its id map.

Owns the order: first open by the pid, then ask the pidfd. Root inside can end init at any time, and fork until a
process of the host gets its number. All raise OSError when init has ended, and block while it is in `execve`."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Literal

from lxdnode.drivers.host.idmap import IdMap, of_container
from lxdnode.drivers.runtime.files import Root
from lxdnode.drivers.runtime.process import Process

Kind = Literal["mnt", "net", "user"]


def idmap_of(init: Process) -> IdMap:
    """The map that is in force. DriverError as from `of_container`."""
    found = of_container(init.pid)
    init.check()
    return found


def root_of(init: Process, entries: IdMap = ()) -> Root:
    """Its files, with what it has mounted; close them. `entries`: as for `Root`."""
    with ExitStack() as opened:
        root = opened.enter_context(Root(f"/proc/{init.pid}/root", entries))
        init.check()
        opened.pop_all()
    return root


@contextmanager
def namespace_of(init: Process, kind: Kind) -> Iterator[int]:
    """A descriptor of one of its namespaces, for the block."""
    with open(f"/proc/{init.pid}/ns/{kind}", "rb", buffering=0) as namespace:
        init.check()
        yield namespace.fileno()


def hold_namespace(init: Process, kind: Kind) -> int:
    """The same, for the caller to close."""
    with namespace_of(init, kind) as namespace:
        return os.dup(namespace)
