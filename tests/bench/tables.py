"""Regenerate the tables of doc/development/benchmarks.md and README.md from the committed benchmark results.

A table is the text between the lines `<!-- results: NAME -->` and `<!-- end -->`. `_TABLES` has the names.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from tests.bench.api.report import Comparison, column_titles, format_cells, format_figure, format_table
from tests.bench.published import (
    MODES,
    PEERS,
    RESULTS,
    ROOT,
    commit_comparison,
    comparisons,
    figures,
    load,
    measurement,
    targets,
)

_PAGES = (ROOT / "doc/development/benchmarks.md", ROOT / "README.md")
_REGION = re.compile(r"(<!-- results: ([\w-]+) -->\n).*?(<!-- end -->)", re.DOTALL)
_COLUMNS = column_titles(PEERS)
_VERDICTS = {True: "met", False: "**missed**", None: "not measured"}
_SUMMARY_ROWS = {
    "Launch a Debian container": ("guest", "btrfs.launch"),
    "Start a Debian container": ("guest", "btrfs.start"),
    "Run a command in a container": ("guest", "btrfs.exec_true"),
    "Take a snapshot of a container": ("guest", "btrfs.snapshot_idle"),
    "Export the database": ("guest", "btrfs.export_s"),
    "Copy the database to another server": ("guest", "btrfs.remote_copy_s"),
    "List a full host, with state": ("density", "list_with_state"),
    "Start an empty daemon": ("density", "cold_start_empty_s"),
    "Memory of an empty daemon": ("density", "empty_MiB"),
    "Memory per running container": ("density", "MiB_per_container"),
    "Idle CPU on a full host, of one core": ("density", "idle_cpu_percent"),
}
_RECOVERY_ROWS = {
    "host_death_s": ("Outage when the database's host dies", "s"),
    "host_death_lost_s": ("Time span of the writes that are lost with that host", "s"),
    "protected_again_s": ("Time until the database is protected again after a reboot", "s"),
}
_REBOOT_ROWS = {
    "volume_MiB": ("Data in the volume", "MiB", ""),
    "sent_percent": ("Data sent for the reboot of a host, as a share of the volume", "%", "at most 5%"),
    "protected_again_s": (
        "From the start of that host's daemon until the database is protected again",
        "s",
        "at most 30 s",
    ),
    "lost_rows": ("Acknowledged rows that were lost", "", "0"),
}
_SCALE_ROWS = {
    "profile_write_ms": "Profile write, ms",
    "container_create_ms": "Create a container, ms",
    "container_delete_ms": "Delete a container, ms",
    "list_recursion0_ms": "List names, ms",
    "list_recursion1_ms": "List containers, ms",
    "list_recursion2_ms": "List with state, ms",
    "join_ms": "Join, ms",
    "restart_ms": "Restart a member, ms",
    "leader_idle_cpu_percent": "Idle CPU of the leader, %",
    "member_idle_cpu_percent": "Idle CPU of a follower, %",
    "leader_idle_traffic_KiB_per_s": "Idle traffic of the leader, KiB/s",
    "member_idle_traffic_KiB_per_s": "Idle traffic of a follower, KiB/s",
    "leader_memory_MiB": "Memory of the leader, MiB",
    "member_memory_MiB": "Memory of a follower, MiB",
    "elections": "Elections",
}
_SERVICE_ROWS = {
    "restart_s": "Outage of a restart in place, s",
    "move_with_replica_s": "Outage of a move with a replica, s",
    "move_without_replica_s": "Outage of a move without a replica, s",
    "host_death_s": "Outage after the death of the host, s",
    "host_death_lost_rows": "Acknowledged rows lost with the host",
    "host_death_lost_s": "Age of the oldest lost row, s",
    "tcp_hosts_Gbit_per_s": "TCP over plain VXLAN between hosts, Gbit/s",
    "tcp_guests_Gbit_per_s": "TCP over plain VXLAN between guests, Gbit/s",
    "tcp_overlay_Gbit_per_s": "TCP over the overlay, Gbit/s",
    "add_nic_50_ms": "Adding a NIC to 50, ms",
    "add_nic_5000_ms": "Adding a NIC to 5,000, ms",
}
_BACKUP_ROWS = {
    "guest_MiB": "Files of the guest, MiB",
    "first_s": "First backup, s",
    "restic_first_s": "The same with restic alone, s",
    "first_MiB": "Stored by the first backup, MiB",
    "second_s": "Backup after the change, s",
    "restic_second_s": "The same with restic alone, s",
    "lxd_export_s": "`lxc export` with LXD 5.0.2, s",
    "second_MiB": "Stored after the change, MiB",
}
_BACKUP_GOALS = (
    ("first backup, relative to restic alone", "first_s", "restic_first_s", 1.2),
    ("stored after the change, relative to the guest", "second_MiB", "guest_MiB", 0.05),
    ("time after the change, relative to `lxc export`", "second_s", "lxd_export_s", 0.2),
)


def _machine() -> str:
    machine = load("density/node-1.json")["machine"]
    rows = {
        "Processor": f"{machine['processor']}, {machine['cpus']} cores",
        "Memory": f"{machine['memory_MiB'] / 1024:.0f} GiB",
        "Software": f"Linux {machine['kernel']}, Python {machine['python']}",
        "4 KiB append with fsync": format_figure(machine["fsync_4KiB"]["p50_ms"], "ms"),
    }
    return format_table(["Machine", ""], list(rows.items()), text_columns=2)


def _runs() -> str:
    patterns = {mode: f"{mode}/node-*.json" for mode in MODES if mode != "guest"}
    patterns |= {f"guest --drivers {driver}": f"guest/node-{driver}-*.json" for driver in ("btrfs", "dir")}
    # A file such as services-tcp.json has one suite.
    patterns |= {path.stem.replace("-", " --suites ", 1): path.name for path in sorted(RESULTS.glob("*.json"))}
    rows = (
        [f"`{mode}`", (run := load(str(paths[0])))["date"], run["commit"], run["machine"]["processor"]]
        for mode, pattern in patterns.items()
        if (paths := sorted(RESULTS.glob(pattern)))
    )
    return format_table(["Benchmark", "Date", "Commit", "Processor"], rows, text_columns=4)


def _targets() -> str:
    rows = [
        [
            target.title,
            *format_cells(*target.rows)[:-1],  # The targets refer to LXD, so the ratio to Incus is left out.
            format_figure(target.limit, target.row.unit) if target.absolute else f"{target.limit:.2f}",
            _VERDICTS[target.is_met],
        ]
        for target in targets()
    ]
    return format_table(["Measurement", *_COLUMNS[:-1], "Target", ""], rows)


def _summary() -> str:
    """Return the README's comparison: what people wait for, and the footprint. It has figures, but no ratios."""
    sides = 1 + len(PEERS)
    rows = ([title, *format_cells(*measurement(*source))[:sides]] for title, source in _SUMMARY_ROWS.items())
    return format_table(["Measurement", *_COLUMNS[:sides]], rows)


def _format_range(values: Sequence[float], unit: str) -> str:
    if not values:
        return _VERDICTS[None]
    lowest = format_figure(min(values), unit)
    highest = format_figure(max(values), unit)
    return highest if lowest == highest else f"{lowest} to {highest}"


def recovery_table(results: Mapping[str, Sequence[float]]) -> str:
    """Return the README's table on failures, given each row's figure in each round."""
    rows = ([title, _format_range(results.get(name, []), unit)] for name, (title, unit) in _RECOVERY_ROWS.items())
    return format_table(["Measurement", "lxd-node"], rows)


def _recovery() -> str:
    return recovery_table(figures("services-outages.json") | figures("replication-reboots.json"))


def _reboots() -> str:
    results = figures("replication-reboots.json")
    rows = (
        [title, _format_range(results.get(name, []), unit), target]
        for name, (title, unit, target) in _REBOOT_ROWS.items()
    )
    return format_table(["Measurement", "Result", "Target"], rows)


def _comparison_table(measurements: Iterable[tuple[str, Sequence[Comparison]]]) -> str:
    return format_table(["Row", *_COLUMNS], ([label, *format_cells(*rows)] for label, rows in measurements))


def _all_rows(mode: str) -> str:
    return _comparison_table((f"`{name}`", rows) for name, rows in comparisons(mode).items())


def _losses() -> str:
    return _comparison_table(
        (f"{mode}: `{name}`", rows)
        for mode in MODES
        for name, rows in comparisons(mode).items()
        if any((row.ratio or 0) >= 1 or row.errors[0] for row in rows)
    )


def _commits() -> str:
    rows = (
        [f"Through {title}, {clients}", *format_cells(commit_comparison(through, suffix))]
        for through, title in (("leader", "the leader"), ("follower", "a follower"))
        for suffix, clients in (("seq", "one client"), ("conc64", "64 clients"))
    )
    return format_table(["Commit", "lxd-node", "etcd, JSON gateway", "Ratio"], rows)


def _scale(select: Callable[[Mapping[str, Any]], bool]) -> str:
    points = sorted(filter(select, load("scale.json")["results"]["points"]), key=lambda point: point["containers"])
    rows = [["Containers", *(format_figure(point["containers"]) for point in points)]]
    rows += [[title, *(format_figure(point.get(key)) for point in points)] for key, title in _SCALE_ROWS.items()]
    return format_table(["Members", *(str(point["members"]) for point in points)], rows)


def _changes() -> str:
    results = load("changes.json")["results"]
    small, large = results["points"]
    rows = ([f"`{row}`", *map(format_figure, (small[row], large[row], large[row] / small[row]))] for row in small)
    return format_table(["CPU time", *(f"Among {count:,}" for count in results["instances"]), "Ratio"], rows)


def _leader_loads() -> str:
    columns = ("duration_s", "longest_stall_ms", "elections")
    loads = load("scale.json")["results"]["loads"]
    rows = ([f"`{row['load']}`", *(format_figure(row[column]) for column in columns)] for row in loads)
    return format_table(["Load on the leader", "Duration, s", "Longest stall, ms", "Elections"], rows)


def _soak() -> str:
    results = load("soak.json")["results"]
    first, *_, last = results["samples"]
    rows = (
        [f"`{name}`", f"{first[name]:g}", f"{last[name]:g}", f"{growth:+g}"]
        for name, growth in results["growth"].items()
    )
    return (
        f"{format_table(['Resource', 'At the start', 'At the end', 'Growth'], rows)}\n\n"
        f"{results['cycles']:,} cycles ran in {last['minute']:.0f} minutes, {results['kills']} of them with a kill. "
        f"Of the others, {len(results['errors'])} failed. The history, logs and caches are not in the table: "
        f"they went from {first['history_MiB']:.0f} to {last['history_MiB']:.0f} MiB."
    )


def services_tables(results: Mapping[str, Sequence[float]]) -> str:
    """Return the targets and the figures of `scripts/bench services`, given each row's figure in each round."""
    medians = {name: median(results.get(name, [math.nan])) for name in _SERVICE_ROWS}
    restart = medians["restart_s"]
    overlay = medians["tcp_overlay_Gbit_per_s"]
    goals = (
        ("Move with a replica, s more than a restart", medians["move_with_replica_s"] - restart, "at most", 3),
        ("Move without a replica, s more than a restart", medians["move_without_replica_s"] - restart, "at most", 3),
        ("Longest outage after the death of the host, s", max(results.get("host_death_s", [math.nan])), "at most", 30),
        ("TCP, relative to plain VXLAN between guests", overlay / medians["tcp_guests_Gbit_per_s"], "at least", 0.8),
        ("TCP, relative to plain VXLAN between hosts", overlay / medians["tcp_hosts_Gbit_per_s"], "at least", 0.8),
        ("Adding a NIC to 5,000, relative to 50", medians["add_nic_5000_ms"] / medians["add_nic_50_ms"], "at most", 2),
    )
    table = format_table(["Measurement", "Result", "Target", ""], (_service_goal(*goal) for goal in goals))
    rows = [
        [title, format_figure(medians[name]), f"{format_figure(min(values))} to {format_figure(max(values))}"]
        for name, title in _SERVICE_ROWS.items()
        if (values := results.get(name))
    ]
    return f"{table}\n\n{format_table(['Measurement', 'Median', 'Range'], rows)}" if rows else table


def _service_goal(title: str, figure: float, bound: str, limit: float) -> list[str]:
    if math.isnan(figure):
        return [title, format_figure(None), f"{bound} {limit}", _VERDICTS[None]]
    is_met = figure <= limit if bound == "at most" else figure >= limit
    return [title, format_figure(figure), f"{bound} {limit}", _VERDICTS[is_met]]


def _services() -> str:
    return services_tables(figures("services-*.json"))


def backup_tables(results: Mapping[str, Sequence[float]]) -> str:
    """Return the targets and the figures of `scripts/bench backup`, given each row's figure in each round."""
    drivers = ("btrfs", "dir")
    medians = {name: median(values) for name, values in results.items()}

    def figure(driver: str, row: str) -> float:
        return medians.get(f"{driver}.{row}", math.nan)

    goals = (
        _service_goal(f"{driver}: {title}", figure(driver, row) / figure(driver, base), "at most", limit)
        for driver in drivers
        for title, row, base, limit in _BACKUP_GOALS
    )
    table = format_table(["Measurement", "Result", "Target", ""], goals)
    rows = (
        [title, *(format_figure(medians.get(f"{driver}.{row}")) for driver in drivers)]
        for row, title in _BACKUP_ROWS.items()
    )
    return f"{table}\n\n{format_table(['Median', *drivers], rows)}" if results else table


def _backup() -> str:
    return backup_tables(figures("backup.json"))


_TABLES: dict[str, Callable[[], str]] = {
    "machine": _machine,
    "runs": _runs,
    "targets": _targets,
    "summary": _summary,
    "recovery": _recovery,
    "reboots": _reboots,
    "losses": _losses,
    "commits": _commits,
    "scale-containers": partial(_scale, lambda point: point["members"] == 3),
    "scale-members": partial(_scale, lambda point: point["containers"] in (0, 10_000)),
    "changes": _changes,
    "leader-loads": _leader_loads,
    "soak": _soak,
    "services": _services,
    "backup": _backup,
    **{mode: partial(_all_rows, mode) for mode in MODES},
}


def pages() -> dict[Path, str]:
    """Return the text that each page has when its tables are current."""
    return {
        page: _REGION.sub(lambda match: f"{match[1]}\n{_TABLES[match[2]]()}\n\n{match[3]}", page.read_text())
        for page in _PAGES
    }


if __name__ == "__main__":
    for path, text in pages().items():
        path.write_text(text)
