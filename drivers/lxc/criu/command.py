"""Run CRIU dumps and restores in a child of the fork server, and set up a restored container's console PTY."""

import json
import os
import select
import shlex
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from lxdnode.drivers.lxc.criu import console_holder, wrapper
from lxdnode.drivers.lxc.criu.wrapper import Settings

_CHECKPOINT = "lxc-checkpoint"
"""liblxc's own program. The Python binding cannot restore, and only liblxc's processes can own its containers."""

_CONSOLE_FD = 60
"""Descriptor number on which CRIU inherits the console. It is high so that liblxc does not use it first."""


def dump(arguments: Sequence[str], hook: str, go: int, dumped: Callable[[], None]) -> None:
    """Run `criu dump`, pausing after the checkpoint is written until the daemon confirms.

    Args:
        hook: Socket on which CRIU's action script waits.
        go: Pipe from the daemon. A byte lets the dump finish. EOF aborts it, and the processes resume.
        dumped: Called once the checkpoint is written, while the processes are frozen.

    Raises:
        OSError: CRIU failed.
    """
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(hook)
        listening.listen()
        process = _run("criu", *arguments)
        poll = select.poll()
        poll.register(listening, select.POLLIN)
        poll.register(os.pidfd_open(process.pid), select.POLLIN)
        if listening.fileno() in dict(poll.poll()):
            script, _ = listening.accept()
            with script:
                dumped()
                script.sendall(os.read(go, 1))
        _check(process.wait())


def predump(arguments: Sequence[str]) -> None:
    """Pre-dump the memory of a container that keeps running. Raises `OSError` if CRIU fails."""
    _check(_run("criu", *arguments).wait())


def restore(
    arguments: Sequence[str],
    state: str,
    directory: str,
    console: str,
    owner: Sequence[int],
    ends: Mapping[str, str],
    alike: Sequence[str],
    script: str,
) -> None:
    """Restore a container from a checkpoint with `lxc-checkpoint`.

    Args:
        state: Checkpoint directory.
        directory: Directory for temporary files.
        console: Console log file.
        owner: Host UID and GID of container root, which reads the checkpoint and owns the console.
        ends: Maps each NIC's name in the container to the host interface to move in.
        alike: Names of external mounts that have the same path on the host.
        script: Script to run before CRIU and as its action script.

    Raises:
        OSError: The restore failed.
    """
    replaced = {f"veth[{name}]:": f"netdev[{name}]:{end}" for name, end in ends.items()}
    _chown_checkpoint(Path(state), owner)
    settings = _open_console(Path(state), Path(console), owner, replaced)
    mounts = [arg for name in alike for arg in ("--ext-mount-map", f"{name}:/{name}")]
    # lxc-checkpoint supports an action script only for dumps.
    settings = settings._replace(more=[*settings.more, *mounts, "--action-script", script])
    _check(_restore(arguments, Path(directory), settings, script).wait())


def _check(status: int) -> None:
    if status:
        raise ChildProcessError(f"CRIU exited with status {status}")


def _chown_checkpoint(state: Path, owner: Sequence[int]) -> None:
    """Change the owner of a checkpoint's files so that the container's root user can read them.

    Time namespace images are made world-readable, because CRIU reads them before IDs are mapped.
    """
    for directory, _, names in os.walk(state):
        for path in (directory, *(f"{directory}/{name}" for name in names)):
            os.chown(path, *owner)
    state.chmod(0o711)
    for clocks in state.glob("timens-*.img"):
        clocks.chmod(0o644)


def _open_console(state: Path, console: Path, owner: Sequence[int], replaced: Mapping[str, str]) -> Settings:
    """Create the console PTY of a container being restored, and return the CRIU settings that use it.

    Also starts the helper process that keeps the PTY open. liblxc cannot pass a console to CRIU, because it creates its
    own only later.
    """
    info, known = state / "tty.info", state / "terminal"
    if info.exists():
        info.rename(known)  # liblxc rejects a checkpoint that contains tty.info.
    if not known.exists():  # The container has no console.
        return Settings(replaced)
    master, slave = os.openpty()
    os.fchown(slave, *owner)
    os.dup2(slave, _CONSOLE_FD)
    command, null = [sys.executable, "-IS", console_holder.__file__, str(console)], subprocess.DEVNULL
    subprocess.Popen(command, stdin=master, stdout=null, stderr=null, start_new_session=True)
    os.close(master)
    inherited = f"fd[{_CONSOLE_FD}]:{known.read_text()}"
    return Settings({**replaced, "console:": f"console:{os.ttyname(slave)}"}, ["--inherit-fd", inherited])


def _restore(arguments: Sequence[str], directory: Path, settings: Settings, script: str) -> subprocess.Popen[bytes]:
    """Start `lxc-checkpoint` to restore a container, with a wrapper script first in PATH as `criu`.

    `lxc-checkpoint` runs the wrapper after creating the cgroups.
    """
    own = directory / "bin"
    own.mkdir(exist_ok=True)
    argv = [sys.executable, "-IS", wrapper.__file__, shutil.which("criu") or "criu", json.dumps(settings)]
    first = f'[ "$1" != restore ] || {shlex.quote(script)}'
    (own / "criu").write_text(f'#!/bin/sh -e\n{first}\nexec {shlex.join(argv)} "$@"\n')
    (own / "criu").chmod(0o700)
    return _run(_CHECKPOINT, *arguments, PATH=f"{own}:{os.environ.get('PATH', os.defpath)}")


def _run(*command: str, **environment: str) -> subprocess.Popen[bytes]:
    null, env = subprocess.DEVNULL, {**os.environ, **environment}
    return subprocess.Popen(command, env=env, stdin=null, stdout=null, stderr=null, close_fds=False)
