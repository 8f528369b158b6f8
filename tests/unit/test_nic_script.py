"""What liblxc runs when it has made the host's end of a pair."""

import os
import subprocess
from pathlib import Path

from lxdnode.drivers.runtime import configure


def test_all_of_it_runs_after_the_exec_of_liblxc(tmp_path: Path) -> None:
    (tmp_path / "tc").symlink_to("/bin/true")
    nic = configure.Nic("eth0", "nowhere", "switch", "", joining="echo joined")
    script = configure._script(nic).replace("/proc/sys/net", str(tmp_path))
    done = subprocess.run(
        ["sh", "-c", f"exec {script} # net up"],
        env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
    )
    assert done.stdout == "joined\n"
