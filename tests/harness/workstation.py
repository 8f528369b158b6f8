"""A user who is not root and has only the client, as pipx installs it."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

_ROOT = Path(__file__).parents[2]
_PIPX = "pipx==1.18.4"
_NOBODY = 65534


def install_client(directory: Path) -> Path:
    """Install the working tree with pipx, with no program on PATH, and return the directory of `lxd-node`."""
    directory.mkdir(mode=0o755)
    listed = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listed, cwd=_ROOT, text=True).split("\0")[:-1]:
        (directory / "clone" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(_ROOT / name, directory / "clone" / name, follow_symlinks=False)
    tools = directory / "tools"
    subprocess.run([sys.executable, "-m", "venv", tools], check=True)
    subprocess.run([tools / "bin/pip", "install", "--quiet", _PIPX], check=True)
    environment = {name: value for name, value in os.environ.items() if name not in ("CC", "LXD_NODE_BUILD_DAEMON")}
    environment |= {"PATH": str(directory / "nothing"), "PIP_ONLY_BINARY": ":all:"}
    environment |= {f"PIPX_{name}": str(directory / name.lower()) for name in ("HOME", "BIN_DIR", "MAN_DIR")}
    subprocess.run([tools / "bin/pipx", "install", directory / "clone"], env=environment, check=True, umask=0o022)
    return directory / "bin_dir"


def as_user(home: Path, programs: Path) -> list[str]:
    """Create a home, and return the prefix that runs a command there as `nobody`, with `programs` first on PATH."""
    home.mkdir()
    os.chown(home, _NOBODY, _NOBODY)
    user = ["setpriv", f"--reuid={_NOBODY}", f"--regid={_NOBODY}", "--clear-groups"]
    return [*user, "env", "-i", f"--chdir={home}", f"HOME={home}", f"PATH={programs}:/usr/bin:/bin"]
