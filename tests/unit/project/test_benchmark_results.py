"""The published performance figures match the committed results, and the benchmarks compare correctly."""

import json
from pathlib import Path

from tests.bench import soak, tables
from tests.bench.api.report import compare, compare_sides, format_cells


def test_published_tables_are_current() -> None:
    stale = [path.name for path, text in tables.pages().items() if path.read_text() != text]
    assert stale == [], "run scripts/bench publish"


def test_ratio_is_below_one_for_less_time_and_for_more_throughput(tmp_path: Path) -> None:
    for side, milliseconds, rate in (("ours", 1, 40), ("baseline", 2, 10)):
        timing = {"wall_s": 1, "errors": 0, "p50_ms": milliseconds, "throughput_per_s": rate}
        results = {
            "get.seq": timing,
            "get.conc8": timing,
            "proxy_Gbit_per_s": rate,
            "stop_s": milliseconds,
            "running": 3,
        }
        (tmp_path / side).write_text(json.dumps({"results": results}))
    ratios = {name: row.ratio for name, row in compare([tmp_path / "ours"], [tmp_path / "baseline"]).items()}
    assert ratios == {"get.seq": 0.5, "get.conc8": 0.25, "proxy_Gbit_per_s": 0.25, "stop_s": 0.5, "running": None}


def test_each_peer_has_its_own_figure_and_ratio_or_a_dash(tmp_path: Path) -> None:
    sides = {
        "node": {"start_s": 1, "stop_s": 3},
        "lxd": {"start_s": 2, "stop_s": 2},
        "incus": {"start_s": 4, "new_s": 5},
    }
    for side, results in sides.items():
        (tmp_path / f"{side}-1.json").write_text(json.dumps({"results": results}))
    assert {name: format_cells(*rows) for name, rows in compare_sides(tmp_path, ["lxd", "incus"]).items()} == {
        "start_s": ["1.00 s", "2.00 s", "4.00 s", "0.50", "0.25"],
        "stop_s": ["3.00 s", "2.00 s", "–", "1.50", "–"],
        "new_s": ["–", "–", "5.00 s", "–", "–"],
    }


def test_recovery_shows_the_range_of_the_rounds() -> None:
    rows = tables.recovery_table({"host_death_s": [25, 21, 23], "host_death_lost_s": [9]}).splitlines()[2:]
    assert [row.split("|")[-2].strip() for row in rows] == ["21.0 s to 25.0 s", "9.00 s", "not measured"]


def test_soak_reports_a_leak_but_neither_warm_up_nor_lingering_threads() -> None:
    samples = [
        dict.fromkeys(soak.TOLERANCE, 0.0)
        | {"memory_MiB": min(minute, 25), "threads": 20 + minute % 2 * minute, "descriptors": minute // 120}
        for minute in range(121)
    ]
    assert {name: growth for name, growth in soak.growth(samples).items() if growth} == {"descriptors": 1}


def test_service_targets_are_met_missed_or_not_measured() -> None:
    results: dict[str, list[float]] = {
        "restart_s": [2, 3, 9],
        "move_with_replica_s": [5, 6, 7],
        "move_without_replica_s": [6, 7, 8],
        "host_death_s": [25, 25, 31],
        "tcp_overlay_Gbit_per_s": [9],
        "tcp_guests_Gbit_per_s": [10],
        "tcp_hosts_Gbit_per_s": [12],
    }
    rows = tables.services_tables(results).partition("\n\n")[0].splitlines()[2:]
    verdicts = [row.split("|")[-2].strip(" *") for row in rows]
    assert verdicts == ["met", "missed", "missed", "met", "missed", "not measured"]
