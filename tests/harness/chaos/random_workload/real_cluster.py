"""Run the workload on real daemons, with an overlay network, a registry and restic, and kill them at random times."""

import json
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from random import Random

from lxdnode.drivers.fence.control import Fence
from lxdnode.drivers.linux import cgroup
from tests.harness import failover, oci_images
from tests.harness.chaos.random_workload.model import MEMBERS
from tests.harness.chaos.random_workload.operation import Disturbance, Operation
from tests.harness.chaos.random_workload.runner import Options, Report, Workload, weights_of
from tests.harness.chaos.random_workload.site import APPLICATIONS, NETWORK, NIC, OFTEN, SCHEDULE_INTERVAL, Site, call
from tests.harness.container_leaks import host_resources
from tests.harness.crash.state_snapshot import container_cgroups
from tests.harness.daemons import Cluster, Daemon, processes_of
from tests.harness.namespaces import run
from tests.harness.power import cut_power
from tests.harness.programs import patched_daemon
from tests.harness.programs.fast_schedules import due_every
from tests.harness.registry import Registry, running_registry
from tests.harness.servers import PREFIX, host_of


class RealSite(Site):
    """Three daemons in network namespaces."""

    threshold = failover.PATIENT
    network_devices = {"eth0": NIC}

    def __init__(self, cluster: Cluster, registry: Registry, directory: Path) -> None:
        super().__init__(cluster.members, registry.address, directory)
        self._cluster = cluster
        self._registry = registry

    def log_in(self, project: str) -> None:
        self._registry.login(self.api, project)

    def destroy_host(self, member: Daemon) -> None:
        cut_power(member, processes_of(member.directory))
        # The hosts share a kernel, and no daemon of this member will come back to remove its containers' cgroups.
        for container in member.directory.glob("containers/*"):
            cgroup.remove(cgroup.detect(), {path.name for path in container_cgroups(f"{container.name}.")})
        self._cluster.switch.replace_host(self._cluster.members.index(member) + 1)

    def join_new_host(self, member: Daemon, through: Daemon) -> None:
        shutil.rmtree(member.directory)
        member.start().wait_ready()
        member.command("cluster", "join", through.join_token(member.name))
        failover.wait_for_voters(self._cluster)

    def kernel_objects(self) -> set[str]:
        network = f"/1.0/networks/{NETWORK}"
        found = {f"{member.name} {line}" for member in self.members.values() for line in _kernel_objects(member)}
        found |= {
            f"lease {lease}" for lease in call(self.api, "GET", f"{network}/leases") if lease["type"] != "gateway"
        }
        return found | {f"network used by {user}" for user in call(self.api, "GET", network)["used_by"]}

    def container_residue(self, names: Iterable[str]) -> set[str]:
        return {line for name in names for member in self.members.values() for line in host_resources(member, name)}


def _kernel_objects(member: Daemon) -> Iterator[str]:
    assert member.process is not None
    pid = str(member.process.pid)
    subvolumes = run("nsenter", "-t", pid, "-m", "btrfs", "subvolume", "list", f"{member.directory}/storage-pools/fast")
    yield from (f"subvolume /{line.partition(' path ')[2]}" for line in subvolumes.splitlines())
    mounts = (line.split()[1] for line in Path(f"/proc/{pid}/mounts").read_text().splitlines())
    yield from (f"mount {path}" for path in mounts if path.startswith(f"{member.directory}/"))
    for line in run("ip", "-n", host_of(member).namespace, "-brief", "address").splitlines():
        link, _state, *addresses = line.split()
        yield f"link {link.partition('@')[0]} {[address for address in addresses if ':' not in address]}"


@contextmanager
def running_site(directory: Path, image: bytes) -> Iterator[RealSite]:
    """Run the cluster in `directory`. Afterwards, only the daemons' logs are left there."""
    cluster = Cluster(directory, 3, PREFIX + "w")
    for member in cluster.members:
        member.program = patched_daemon(due_every, OFTEN, SCHEDULE_INTERVAL)
    try:
        api = cluster.start().form()[1]
        with running_registry(directory / "registry", api) as registry:
            for tag, script in APPLICATIONS.items():
                registry.push(f"app:{tag}", oci_images.shell().with_config(Cmd=["/bin/sh", "-c", f"{script} # {tag}"]))
            site = RealSite(cluster, registry, directory)
            site.set_up(image)
            yield site
    finally:
        cluster.stop()
        for member in cluster.members:
            Fence(member.directory).stop()
        for path in directory.glob("*/"):
            shutil.rmtree(path, ignore_errors=True)


class RealWorkload(Workload):
    """Sends the operations of a step from threads, at random times."""

    def __init__(self, site: Site, directory: Path, options: Options, report: Report) -> None:
        # The cgroups of all containers on the machine share a namespace.
        super().__init__(site, directory, options, report, prefix=f"w{os.getpid() % 256:02x}")
        self._weights = weights_of(options)
        self._rng = Random(f"timing {options.seed}")
        self._durations: dict[str, float] = defaultdict(lambda: 1.0)

    def _fault(self, kind: str, *details: str) -> None:
        super()._fault(kind, *details)
        print(f"FAULT {self._report.faults[-1]}", flush=True)

    def _next_step(self) -> bool:
        first = self._generator.choose(self._weights)
        assert first is not None, "no kind of operation is possible: skip fewer"
        is_paired = self._rng.random() < self._options.pairs and not first.is_alone and first.about
        second = self._generator.choose(self._weights, first.about, beside=first) if is_paired else None
        group = [first, second] if second else [first]
        kills = self._rng.random() < self._options.kills * (0.2 if first.kind == "write" else 1)
        return self._step(
            group, partial(self._perform, group, kills and all(operation.can_be_killed for operation in group))
        )

    def _perform(self, group: Sequence[Operation], kills: bool) -> Disturbance:
        first = group[0]
        apis = self._rng.sample(MEMBERS, len(group))
        span = self._durations[first.kind]
        delay = self._rng.random() * span * self._rng.choice([0, 0.3, 1])
        kill_delay = self._rng.random() * span
        victim = self._site.members[self._rng.choice([*first.members, *first.members, *first.members, apis[0]])]
        meets_recovery = self._rng.random() < 0.5 and kills

        def send(operation: Operation, api: str, delay: float) -> None:
            time.sleep(delay)
            self._send(operation, api)

        with ThreadPoolExecutor() as threads:
            sent = [threads.submit(send, first, apis[0], 0)]
            if len(group) > 1 and not meets_recovery:
                sent.append(threads.submit(send, group[1], apis[1], delay))
            if kills:
                time.sleep(kill_delay)
                self._report.counts["kills"] += 1
                self._report.counts["kills in mid-operation"] += not first.ended
                self._story.append(f"kill -9 {victim.name} at +{kill_delay:.2f} s")
                victim.kill()
                victim.start()
            if len(group) > 1 and meets_recovery:
                victim.wait_ready_without_quorum(120)
                send(group[1], apis[1], 0)
            for future in sent:
                future.result()
        if kills:
            victim.wait_ready(120)
            return Disturbance.INTERRUPTION
        for succeeded in (sent for sent in group if not sent.error):
            self._durations[succeeded.kind] += (succeeded.ended - succeeded.began - self._durations[succeeded.kind]) / 2
        return Disturbance.NONE


def run_workload(directory: Path, image: bytes, options: Options) -> Report:
    """Make one run in an empty directory, which keeps the trace, the faults, the daemons' logs and `report.json`."""
    report = Report(options.seed)
    try:
        with running_site(directory, image) as site:
            RealWorkload(site, directory, options, report).run()
    finally:
        (directory / "report.json").write_text(json.dumps(vars(report), indent=1, sort_keys=True))
    return report
