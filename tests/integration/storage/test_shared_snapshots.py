"""However a container or custom volume is copied, what its snapshots have in common is sent once and stored once.

The originals are in the `dir` pool `default` on m1. The pools `fast` and `second` are on btrfs.
"""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.harness import snapshot_history
from tests.harness.copy_site import Site, Way, create_pool
from tests.harness.daemons import PASSWORD, Cluster, within
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE
from tests.harness.snapshot_history import LIMIT, SIZE

pytestmark = pytest.mark.release

_COPY = "copy original copy --target m1"
_TO_FAR = "copy near:default/original far:fast/copy"
WAYS = {
    "instance-copy": Way(f"{_COPY} -s fast", pool="fast"),
    "instance-copy-to-member": Way("copy original copy --target m2 -s fast", "m2", "fast"),
    "instance-copy-to-server": Way("copy near:original far:copy -s fast", "far", "fast"),
    "instance-move-to-pool": Way(f"{_COPY}; move copy -s fast", pool="fast"),
    "instance-move-to-project": Way(f"{_COPY} -s fast; move copy copy --target-project tenant", pool="fast"),
    "instance-move-to-member": Way(f"{_COPY} -s fast; move copy --target m2", "m2", "fast"),
    "instance-move-to-member-on-dir": Way(f"{_COPY}; move copy --target m2", "m2", "default"),
    "instance-move-to-server": Way(f"{_COPY} -s fast; move near:copy far:copy", "far", "fast"),
    "instance-refresh": Way(f"{_COPY} -s fast --instance-only; copy original copy -s fast --refresh", pool="fast"),
    "instance-refresh-server": Way(
        "copy near:original/s0 far:copy -s fast; copy near:original far:copy -s fast --refresh", "far", "fast"
    ),
    "instance-import": Way("export original FILE --compression none; import FILE copy -s fast", pool="fast"),
    "volume-copy": Way("copy default/original fast/copy", pool="fast"),
    "volume-copy-to-member": Way("copy default/original fast/copy --target m1 --destination-target m2", "m2", "fast"),
    "volume-copy-to-server": Way(_TO_FAR, "far", "fast"),
    "volume-move-to-pool": Way("copy default/original second/copy; move second/copy fast/copy", pool="fast"),
    "volume-move-to-project": Way(
        "copy default/original fast/interim; move fast/interim fast/copy --target-project tenant", pool="fast"
    ),
    "volume-refresh": Way(
        "copy default/original fast/copy; delete fast copy/s2; copy default/original fast/copy --refresh", pool="fast"
    ),
    "volume-refresh-server": Way(f"{_TO_FAR}; delete far:fast copy/s2; {_TO_FAR} --refresh", "far", "fast"),
    "volume-import": Way("export default original FILE --compression none; import fast FILE copy", pool="fast"),
}


@pytest.fixture(scope="module")
def site(directory: Path) -> Iterator[Site]:
    hosts = Cluster(directory, 3, PREFIX + "h")
    near, second, far = hosts.members
    with ExitStack() as stack:
        stack.callback(hosts.stop)
        hosts.start()
        near.bootstrap(storage_pools=[POOL], profiles=[ROOT_ALONE])
        hosts.join(second)
        far.patch("/1.0", {"config": {"core.https_address": far.address, "core.trust_password": PASSWORD}})
        for name, server in ("near", near), ("far", far):
            near.lxc("remote", "add", name, server.address, "--accept-certificate", f"--password={PASSWORD}")
        near.post("/1.0/projects", {"name": "tenant", "config": {"features.profiles": "false"}})
        for members, pool in ([near, second], "fast"), ([near, second], "second"), ([far], "fast"):
            create_pool(stack, members, pool, "btrfs")
        created = Site("btrfs", near, second, far, stack)
        stack.callback(created.delete_all)
        for kind in ("instance", "volume"):
            snapshot_history.create(near, kind, "default", "original", "--target", "m1")
        yield created


@pytest.mark.parametrize("name", WAYS)
def test_unchanged_data_is_sent_and_stored_once(site: Site, name: str, tmp_path: Path) -> None:
    way = WAYS[name]
    kind = name.partition("-")[0]
    target = {"m1": site.near, "m2": site.second, "far": site.far}[way.host]
    site.delete_all(keep=("original",))
    images = snapshot_history.pool_directory(target, "fast") / "images"
    within(30, "the parents of earlier moves are deleted", lambda: not any(images.glob("*")))
    before = snapshot_history.received(target)
    for command in way.commands.replace("FILE", str(tmp_path / "export")).split(";"):
        site.near.lxc(*(["storage", "volume"] if kind == "volume" else []), *command.split())
    if way.host != "m1":
        assert SIZE <= snapshot_history.received(target) - before <= LIMIT
    snapshot_history.check_copy(target, kind, way.pool, "copy", shares_data=way.pool == "fast")


def test_move_to_member_does_not_read_the_holes_of_a_huge_sparse_file(site: Site) -> None:
    """Reading the terabyte would exceed the test's time limit."""
    site.delete_all(keep=("original",))
    site.near.lxc(*_COPY.split())
    file = snapshot_history.directory_of(site.near, "instance", "default", "copy") / "only-s9"
    os.truncate(file, 1 << 40)
    site.near.lxc("move", "copy", "--target", "m2")
    snapshot_history.check_copy(site.second, "instance", "default", "copy", shares_data=False)
    moved = snapshot_history.directory_of(site.second, "instance", "default", "copy") / file.name
    assert moved.stat().st_size == 1 << 40
