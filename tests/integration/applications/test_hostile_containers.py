"""What root in an application container cannot do."""

import pytest

from tests.harness.application_runs import launch, run_in, script
from tests.harness.daemons import Daemon
from tests.harness.registry import Registry

pytestmark = pytest.mark.release
_ATTACK = """
tools=/dev/.lxd-node
for path in $tools $tools/init $tools/busybox /sub /frozen; do
    $tools/busybox mount -o remount,bind,rw $path && echo "remounted $path"
done
$tools/busybox mount -o remount,size=1g /small && echo enlarged
for path in $tools/command $tools/network.sh $tools/new /proc/1/exe /sub/new /frozen/new; do
    $tools/busybox touch $path && echo "wrote $path"
done
$tools/busybox echo done
"""


def test_root_cannot_undo_the_limits_of_its_mounts(server: Daemon, registry: Registry) -> None:
    server.lxc("storage", "volume", "create", "default", "data")
    devices = {
        "sub": {"type": "disk", "pool": "default", "source": "data/sub", "path": "/sub", "readonly": "true"},
        "frozen": {"type": "disk", "source": "tmpfs:", "path": "/frozen", "readonly": "true"},
        "small": {"type": "disk", "source": "tmpfs:", "path": "/small", "size": "1MiB"},
    }
    launch(server, registry, "hostile", config=script("sleep 1000"), devices=devices)
    assert run_in(server, "hostile", _ATTACK) == "done"
