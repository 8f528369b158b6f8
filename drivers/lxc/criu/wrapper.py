"""Wrapper that liblxc runs as `criu`. It corrects the arguments and then execs the real CRIU.

Run it as a program with the arguments `CRIU SETTINGS OPTIONS...`, where SETTINGS is `Settings` as JSON. It uses only
the standard library. It must not fork, because liblxc expects the restored processes to be its own children.
"""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple


class Settings(NamedTuple):
    """Corrections to the command line that liblxc passes to `criu restore`.

    Attributes:
        replaced: Maps the prefix of an argument to the argument that replaces it.
        more: Arguments to append.
    """

    replaced: Mapping[str, str] = {}
    more: Sequence[str] = ()


def correct_arguments(args: Sequence[str], settings: Settings) -> list[str]:
    """Return the corrected CRIU arguments for a restore. Other CRIU commands are left unchanged."""
    if args[:1] != ["restore"]:
        return list(args)
    rewritten = [next((new for old, new in settings.replaced.items() if arg.startswith(old)), arg) for arg in args]
    # CRIU's newer mount engine fails on host mounts that were slaves, such as those of lxcfs.
    return [*_merge_cgroup_roots(rewritten), "--mntns-compat-mode", *settings.more]


def _merge_cgroup_roots(args: Sequence[str]) -> list[str]:
    """Replace liblxc's per-controller `--cgroup-root` options with a single one.

    CRIU does not understand liblxc's names for cgroup v2, and an entry without controllers corrupts another option
    (liblxc 5.0 frees a string too early).
    """
    option = "--cgroup-root"
    group = args[args.index(option) + 1].rpartition(":")[2]
    return [*(arg for arg in args if arg != option and arg.rpartition(":")[2] != group), option, group]


if __name__ == "__main__":
    os.execv(sys.argv[1], ["criu", *correct_arguments(sys.argv[3:], Settings(*json.loads(sys.argv[2])))])
