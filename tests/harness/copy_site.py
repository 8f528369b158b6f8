"""A cluster and a standalone server between which tests copy containers and custom volumes."""

import shlex
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import pytest

from tests.harness import guest_files
from tests.harness.block import mounted_with_project_quotas
from tests.harness.ceph import Ceph
from tests.harness.daemons import PASSWORD, Cluster, Daemon, within
from tests.harness.guest_files import Description
from tests.harness.hidden_programs import without_programs
from tests.harness.offsite import TARGETS, add_target
from tests.harness.requirements import require_ceph, require_thin_pools, require_zfs
from tests.harness.servers import POOL, PREFIX, ROOT_ALONE

SIZE_MIB = 32
POOLS = "/1.0/storage-pools"
LAB_DRIVERS = ("prjquota", "lvm", "zfs", "ceph")
"""`prjquota` is the driver `dir` on a file system that can enforce sizes."""
REQUIREMENTS = {"lvm": require_thin_pools, "zfs": require_zfs, "ceph": require_ceph}
DRIVERS = ["dir", "btrfs", *(pytest.param(name, marks=pytest.mark.lab) for name in LAB_DRIVERS)]


@dataclass(frozen=True)
class Way:
    """`lxc` commands, separated by semicolons, that create `copy`, and where it then is.

    Attributes:
        host: The member m1 or m2, or the standalone server `far`.
        pool: `main` or `second`, of the driver under test, or `foreign`, of another driver.
        holds: The current files and the snapshot, only the current files, or only the files of the snapshot.
    """

    commands: str
    host: str = "m1"
    pool: str = "main"
    project: str = "default"
    holds: Literal["both", "current", "old"] = "both"


@dataclass
class Site:
    """A cluster and a standalone server with pools of one driver.

    Attributes:
        pools: Deletes the pools.
        expected: The `old` and the `current` files of the originals, by kind (`instance` or `volume`) and age.
    """

    driver: str
    near: Daemon
    second: Daemon
    far: Daemon
    pools: ExitStack
    expected: dict[tuple[str, str], Description] = field(default_factory=dict)

    def server(self, way: Way) -> Daemon:
        return self.far if way.host == "far" else self.near

    def create_pools(self, commands: str) -> None:
        """Create the missing pools that `commands` use. Creating all in advance would take minutes in the lab."""
        cluster = [self.near, self.second]
        for word, members, name, driver in (
            ("main", cluster, "main", self.driver),
            ("second", cluster, "second", self.driver),
            ("foreign", cluster, "foreign", "dir" if self.driver == "btrfs" else "btrfs"),
            ("far:", [self.far], "main", self.driver),
        ):
            if word in commands and f"{POOLS}/{name}" not in members[0].get(POOLS):
                create_pool(self.pools, members, name, driver)

    def follow(self, way: Way, kind: str, file: Path) -> None:
        """Delete earlier copies, and run the commands of a way for an `instance` or a `volume`."""
        self.delete_all(keep=("original", "reader"))
        self.create_pools(way.commands)
        if self.driver == "zfs" and "--optimized-storage" in way.commands:  # Another cluster's streams need that.
            self.server(way).lxc("config", "set", "backups.trusted", "true")
        if "lxd-node backup" in way.commands and not self.near.get(TARGETS):
            add_target(self.near, "vault", self.near.directory.with_name("vault"))
        prefix = ["storage", "volume"] if kind == "volume" else []
        for command in way.commands.replace("FILE", str(file)).split(";"):
            words = shlex.split(command)
            if words[0] == "lxd-node":
                self.second.command(*words[1:])
                continue
            self.near.lxc(*(words[1:] if words[0] == "lxc" else prefix + words))

    def reader(self, way: Way) -> str:
        """Return the name of a running container next to a copied volume. On other hosts, it has another ID map."""
        server = self.server(way)
        name = f"reader-{way.host}"
        query = f"project={way.project}"
        if server.request("GET", f"/1.0/instances/{name}?{query}")[0] == 404:
            target = "" if way.host == "far" else f"&target={way.host}"
            config = {"security.idmap.isolated": str(way.host != "m1").lower()}
            body = {"name": name, "source": {"type": "image", "alias": "busybox"}, "config": config}
            server.post(f"/1.0/instances?{query}{target}", body)
            guest_files.install(server, name, way.project)
            server.put(f"/1.0/instances/{name}/state?{query}", {"action": "start"})
        return name

    def delete_all(self, *, keep: tuple[str, ...] = ()) -> None:
        """Delete the containers and custom volumes, except those whose name starts with one of `keep`."""
        for server, project in (self.near, "default"), (self.near, "tenant"), (self.far, "default"):
            for instance in server.get(f"/1.0/instances?recursion=1&project={project}"):
                url = f"/1.0/instances/{instance['name']}"
                if instance["name"].startswith(keep):
                    continue
                if instance["status"] == "Running":
                    server.put(f"{url}/state?project={project}", {"action": "stop", "force": True})
                server.delete(f"{url}?project={project}")
            for pool in server.get(POOLS):
                for volume in server.get(f"{pool}/volumes/custom?recursion=1&project={project}"):
                    if "/" not in volume["name"] and not volume["name"].startswith(keep):
                        server.delete(f"{pool}/volumes/custom/{volume['name']}?project={project}")


def create_pool(stack: ExitStack, members: list[Daemon], name: str, driver: str) -> None:
    """Create a pool whose default volume size is not the one under test. All members share the kernel's names."""
    first = members[0]
    body = {"name": name, "driver": "dir" if driver == "prjquota" else driver}
    config = {} if driver == "dir" else {"volume.size": f"{4 * SIZE_MIB}MiB"}
    if driver == "ceph":
        config["ceph.osd.pool_name"] = f"{first.name}-{name}"
    for member in members:
        own = {} if driver in ("dir", "ceph") else {"size": "2GiB"}
        if driver == "prjquota":
            own = {"source": f"{member.directory.parents[1]}/quotas/{member.name}-{name}"}
        if key := {"zfs": "zfs.pool_name", "lvm": "lvm.vg_name"}.get(driver):
            own[key] = f"{PREFIX}{member.name}{name}"
        if len(members) == 1:
            config |= own
        else:
            first.post(f"{POOLS}?target={member.name}", body | {"config": own})
    first.post(POOLS, body | {"config": config})
    stack.callback(first.delete, f"{POOLS}/{name}")
    for member in members:
        within(30, f"{member.name} has {name}", lambda member=member: member.get(f"{POOLS}/{name}/resources"))


@contextmanager
def running_site(driver: str, directory: Path, image: bytes, program: list[str] | None = None) -> Iterator[Site]:
    """Yield a site with the pool `main`, the image `busybox` and the restricted project `tenant`."""
    if driver in REQUIREMENTS:
        REQUIREMENTS[driver]()
    hosts = Cluster(directory / driver, 3, PREFIX + "t")
    near, second, far = hosts.members
    ceph = Ceph(directory / "osd", hosts.switch.host(4)) if driver == "ceph" else None
    for host in hosts.members:
        host.program = program or host.program
        host.extra |= without_programs("criu", directory) | (ceph.environment if ceph else {})
        if driver == "dir":  # Shift the owners on disk, as on ZFS 2.1, so that every host tests both methods.
            host.extra["LXD_IDMAPPED_MOUNTS_DISABLE"] = "true"
    with ExitStack() as stack:
        if driver == "prjquota":
            stack.enter_context(mounted_with_project_quotas(directory / "quotas"))
        stack.callback(hosts.stop)
        hosts.start()
        if ceph:
            hosts.switch.up(4)
            stack.callback(ceph.down)
            ceph.up()
        near.bootstrap(storage_pools=[POOL], profiles=[ROOT_ALONE])
        hosts.join(second)
        far.patch("/1.0", {"config": {"core.https_address": far.address, "core.trust_password": PASSWORD}})
        far.post(POOLS, POOL)
        far.put("/1.0/profiles/default", ROOT_ALONE)
        for name, server in ("near", near), ("far", far):
            near.lxc("remote", "add", name, server.address, "--accept-certificate", f"--password={PASSWORD}")
            fingerprint = server.call("POST", "/1.0/images", image)["metadata"]["fingerprint"]
            server.post("/1.0/images/aliases", {"name": "busybox", "target": fingerprint})
        tenant = {"features.images": "false", "features.profiles": "false", "restricted": "true"}
        near.post("/1.0/projects", {"name": "tenant", "config": tenant | {"restricted.snapshots": "allow"}})
        created = Site(driver, near, second, far, stack.enter_context(ExitStack()))
        created.create_pools("main")
        stack.callback(created.delete_all)
        yield created
