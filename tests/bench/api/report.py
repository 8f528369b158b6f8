"""Print two sets of result files side by side as Markdown. Each figure is the median over the files of a set."""

import argparse
import json
import statistics
from pathlib import Path
from typing import Any

Run = dict[str, Any]


def _is_timing(value: object) -> bool:
    return isinstance(value, dict) and "wall_s" in value


def _median(runs: list[Run], name: str, column: str) -> float | None:
    values: list[float] = [run[name][column] for run in runs if column in run.get(name, {})]
    return statistics.median(values) if values else None


def _format(value: float | None) -> str:
    return "" if value is None else f"{value:.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def _print_row(*cells: str) -> None:
    print("|", " | ".join(cells), "|")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("files", nargs="+", type=Path)
    parser.add_argument("--versus", nargs="+", type=Path, required=True, help="result files of the baseline")
    options = parser.parse_args()
    sides = [[json.loads(path.read_text())["results"] for path in paths] for paths in (options.files, options.versus)]
    values = {name: value for runs in sides for run in runs for name, value in run.items()}

    _print_row("measurement", "p50 ms", "baseline", "speed-up", "per s", "baseline", "errors", "baseline")
    _print_row("---", *["--:"] * 7)
    for name in (name for name, value in values.items() if _is_timing(value)):
        ours, baseline = (_median(runs, name, "p50_ms") for runs in sides)
        ratio = baseline / ours if ours and baseline else None
        rates = (_median(runs, name, "throughput_per_s") for runs in sides)
        errors = (str(sum(run[name]["errors"] for run in runs if name in run)) for runs in sides)
        _print_row(name, *map(_format, (ours, baseline, ratio, *rates)), *errors)
    print()
    _print_row("value", "each round", "baseline")
    _print_row("---", "---", "---")
    for name in (name for name, value in values.items() if not _is_timing(value)):
        _print_row(name, *(", ".join(str(run.get(name, "-")) for run in runs) for runs in sides))


if __name__ == "__main__":
    main()
