"""The check of the host's requirements (scripts/lib/check-host)."""

import shutil
import subprocess
from pathlib import Path

SCRIPTS = Path(__file__).parents[3] / "scripts"


def test_host_check_passes_on_capable_host() -> None:
    done = subprocess.run([SCRIPTS / "lib/check-host"], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


_LIKE_DOCKER = """
mount -t tmpfs -o ro tmpfs /sys/fs/cgroup
mount --bind -o ro /proc/sys /proc/sys
exec setpriv --bounding-set -sys_admin,-net_admin,-sys_ptrace "$@"
"""


def test_run_script_lists_missing_privileges(tmp_path: Path) -> None:
    shutil.copytree(SCRIPTS, tmp_path / "scripts")
    command = ["unshare", "--mount", "sh", "-ec", _LIKE_DOCKER, "sh", str(tmp_path / "scripts/run")]
    done = subprocess.run(command, capture_output=True, text=True)
    first, *missing, remedy = done.stderr.splitlines()
    assert (done.returncode, done.stdout, first) == (1, "", "Cannot run containers on this host. Missing:")
    expected = (
        "CAP_NET_ADMIN CAP_SYS_PTRACE CAP_SYS_ADMIN",
        "mount pid net",
        "to mount",
        "cgroup",
        "/proc/sys",
    )
    assert all(text in line for text, line in zip(expected, missing, strict=True)), missing
    assert "--privileged" in remedy
    assert not (tmp_path / ".venv").exists()
