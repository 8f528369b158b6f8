"""Load the committed benchmark results, from which the page on benchmarks and the README's table are generated."""

import json
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

from tests.bench.api.report import Comparison, compare

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "tests/bench/results/current"
MODES = ("density", "load", "cluster", "guest")
"""The modes of scripts/bench that compare with LXD. Each has a directory in `RESULTS`."""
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
        limit: The highest acceptable ratio or, if `absolute`, the highest acceptable figure.
    """

    title: str
    row: Comparison
    limit: float
    absolute: bool = False

    @property
    def is_met(self) -> bool:
        figure = self.row.ours if self.absolute else self.row.ratio
        return figure is not None and round(figure, 2) <= self.limit and not self.row.errors[0]


def load(name: str) -> Any:
    """Return a result file, given its path below `RESULTS`."""
    return json.loads((RESULTS / name).read_text())


@cache
def comparisons(mode: str) -> dict[str, Comparison]:
    """Return the rows of one of the `MODES`, without those that measure only the benchmark's client."""
    rows = compare(*(sorted((RESULTS / mode).glob(f"{side}-*.json")) for side in ("node", "baseline")))
    return {name: row for name, row in rows.items() if not name.startswith("calibrate")}


def commit_comparison(through: str, clients: str) -> Comparison:
    """Compare Raft commits with etcd's JSON gateway, `through` the leader or a follower, for "seq" or "conc64"."""
    results = load("store.json")["results"]
    column, unit = ("p50_ms", "ms") if clients == "seq" else ("throughput_per_s", "/s")
    ours, etcd = (results[f"{store}.{through}.{clients}"][column] for store in ("lxd_node", "etcd_json"))
    return Comparison(f"{through}.{clients}", unit, ours, etcd)


def targets() -> list[Target]:
    """Return the measurements that have a target."""
    density, server, cluster, guest = map(comparisons, MODES)
    return [
        Target("Full host: list with state", density["list_with_state"], 0.25),
        Target("Full host: launch", density["launch_last"], 0.25),
        Target("Full host: stop all", density["stop_all_s"], 0.2),
        Target("Full host: idle CPU, of one core", density["idle_cpu_percent"], 0.5, absolute=True),
        Target("Memory per running container", density["MiB_per_container"], 2, absolute=True),
        Target("Memory per proxy device", density["MiB_per_proxy"], 0.3),
        Target("Throughput of a proxy device", density["proxy_Gbit_per_s"], 0.9),
        Target("Create on dir", server["d.create.seq"], 0.4),
        Target("Start on dir", server["d.start.seq"], 0.25),
        Target("Snapshot on dir", server["d.snapshot.seq"], 0.25),
        Target("Exec", server["e.exec_true.seq"], 0.5),
        Target("Import a small image", server["f.image_import_small"], 1),
        Target("Export a large image", server["f.image_export_padded"], 1),
        Target("GET /1.0 over TLS, 32 clients", server["a.get_https.conc32"], 1),
        Target("Profile write through a follower", cluster["profile_post.nonleader.seq"], 0.4),
        Target("One durable commit (against etcd)", commit_comparison("leader", "seq"), 1.1),
        *filter(None, map(_guest_target, guest.values())),
    ]


def _guest_target(row: Comparison) -> Target | None:
    driver, _, name = row.name.partition(".")
    if name in _GUEST_TARGETS:
        title, limit = _GUEST_TARGETS[name]
        return Target(f"Debian on {driver}: {title}", row, limit)
    if name in ("snapshots_sent_MiB", "snapshots_occupied_MiB"):
        title = f"200 MiB, five snapshots, {driver} to btrfs: {name.split('_')[1]}"
        return Target(title, row, _SNAPSHOTS_LIMIT_MIB, absolute=True)
    return None
