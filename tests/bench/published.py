"""Load the committed benchmark results, from which the page on benchmarks and the README's table are generated."""

import json
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from tests.bench.api.report import Comparison, compare_sides

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "tests/bench/results/current"
MODES = ("density", "load", "cluster", "guest")
"""The modes of scripts/bench that compare with LXD and Incus. Each has a directory in `RESULTS`."""
PEERS = ("lxd", "incus")
"""The order of the comparisons in a measurement."""
_NOT_MEASURED = Comparison("", "", None, None)
_GUEST_TARGETS = {
    "export_s": ("export", 0.4),
    "publish_s": ("publish", 0.4),
    "import_s": ("import", 0.8),
    "remote_copy_s": ("copy to another server", 0.8),
    "remote_refresh_s": ("refresh that copy", 0.5),
    "exec_in_s": ("500 MB into exec", 1.0),
    "exec_out_s": ("500 MB out of exec", 1.0),
    "export_MiB": ("size of the export", 1.1),
}
_SNAPSHOTS_LIMIT_MIB = 240


@dataclass(frozen=True)
class Target:
    """A measurement with a performance target.

    Attributes:
        rows: The comparison with each of the `PEERS`. The target refers to the first.
        limit: The highest acceptable ratio or, if `absolute`, the highest acceptable figure.
    """

    title: str
    rows: list[Comparison]
    limit: float
    absolute: bool = False

    @property
    def row(self) -> Comparison:
        return self.rows[0]

    @property
    def is_met(self) -> bool | None:
        """Whether the target is met, or None if it has not been measured."""
        if self.row.errors[0]:
            return False
        figure = self.row.ours if self.absolute else self.row.ratio
        return None if figure is None else round(figure, 2) <= self.limit


def load(name: str) -> Any:
    """Return a result file, given its path below `RESULTS`."""
    return json.loads((RESULTS / name).read_text())


def figures(pattern: str) -> dict[str, list[float]]:
    """Return each measurement's figure in each round, from those files in `RESULTS` that match a glob pattern."""
    return {
        name: values for path in sorted(RESULTS.glob(pattern)) for name, values in load(path.name)["results"].items()
    }


@cache
def comparisons(mode: str) -> dict[str, list[Comparison]]:
    """Return the measurements of one of the `MODES`, without those that measure only the benchmark's client."""
    rows = compare_sides(RESULTS / mode, PEERS)
    return {name: row for name, row in rows.items() if not name.startswith("calibrate")}


def measurement(mode: str, name: str) -> list[Comparison]:
    """Return a measurement's comparison with each of the `PEERS`. The comparisons are empty if no file has it."""
    return comparisons(mode).get(name, [_NOT_MEASURED] * len(PEERS))


def commit_comparison(through: str, clients: str) -> Comparison:
    """Compare Raft commits with etcd's JSON gateway, `through` the leader or a follower, for "seq" or "conc64"."""
    results = load("store.json")["results"]
    column, unit = ("p50_ms", "ms") if clients == "seq" else ("throughput_per_s", "/s")
    ours, etcd = (results[f"{store}.{through}.{clients}"][column] for store in ("lxd_node", "etcd_json"))
    return Comparison(f"{through}.{clients}", unit, ours, etcd)


def targets() -> list[Target]:
    """Return the measurements that have a target."""
    return [
        Target("Full host: list with state", measurement("density", "list_with_state"), 0.25),
        Target("Full host: launch", measurement("density", "launch_last"), 0.25),
        Target("Full host: stop all", measurement("density", "stop_all_s"), 0.2),
        Target("Full host: idle CPU, of one core", measurement("density", "idle_cpu_percent"), 0.5, absolute=True),
        Target("Memory per running container", measurement("density", "MiB_per_container"), 2, absolute=True),
        Target("Memory per proxy device", measurement("density", "MiB_per_proxy"), 0.3),
        Target("Throughput of a proxy device", measurement("density", "proxy_Gbit_per_s"), 0.9),
        Target("Create on dir", measurement("load", "d.create.seq"), 0.4),
        Target("Start on dir", measurement("load", "d.start.seq"), 0.25),
        Target("Snapshot on dir", measurement("load", "d.snapshot.seq"), 0.25),
        Target("Exec", measurement("load", "e.exec_true.seq"), 0.5),
        Target("Import a small image", measurement("load", "f.image_import_small"), 1),
        Target("Export a large image", measurement("load", "f.image_export_padded"), 1),
        Target("GET /1.0 over TLS, 32 clients", measurement("load", "a.get_https.conc32"), 1),
        Target("Profile write through a follower", measurement("cluster", "profile_post.nonleader.seq"), 0.4),
        Target("One durable commit (against etcd)", [commit_comparison("leader", "seq"), _NOT_MEASURED], 1.1),
        *filter(None, map(_guest_target, comparisons("guest"))),
    ]


def _guest_target(full_name: str) -> Target | None:
    driver, _, name = full_name.partition(".")
    rows = measurement("guest", full_name)
    if name in _GUEST_TARGETS:
        title, limit = _GUEST_TARGETS[name]
        return Target(f"Debian on {driver}: {title}", rows, limit)
    if name in ("snapshots_sent_MiB", "snapshots_occupied_MiB"):
        title = f"200 MiB, five snapshots, {driver} to btrfs: {name.split('_')[1]}"
        return Target(title, rows, _SNAPSHOTS_LIMIT_MIB, absolute=True)
    return None
