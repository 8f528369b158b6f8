"""Code that tests run in other processes, mostly patches for daemons. In strings, mypy would not check it."""

import sys
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec

P = ParamSpec("P")
_ROOT = str(Path(__file__).parents[3])


def python_call(function: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> list[str]:
    """Return a command that calls a module-level function, in any working directory. Arguments must be literals."""
    imports = f"import sys; sys.path.append({_ROOT!r}); from {function.__module__} import {function.__name__} as run"
    return [sys.executable, "-c", f"{imports}; run(*{args!r}, **{kwargs!r})"]


def patched_daemon(patch: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> list[str]:
    """Return a `Daemon.program` that calls `patch` and then runs `lxd-node`.

    A forked daemon has already imported its modules, so `patch` must replace a name where it is looked up.
    """
    *python, code = python_call(patch, *args, **kwargs)
    return [*python, f"{code}; from lxdnode.node.cli import main; main()"]
