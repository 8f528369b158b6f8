"""Compare the result files of lxd-node with those of other programs, and print the comparison as Markdown.

Each figure is the median over the files of a set. A ratio is our cost divided by the baseline's, so lower is better.
"""

import argparse
import json
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

BASELINES = {"lxd": "LXD 5.0.2", "incus": "Incus 6.0", "clone": "The other clone"}
"""The title of each side that lxd-node is compared with, by the prefix of its files. lxd-node's prefix is `node`."""
_CONCURRENT = (".conc", "fill_")
"""Parts of the names of rows that are compared by throughput, because their latency is mostly queueing."""
_UNITS = {"Gbit": "Gbit/s", "MiB": "MiB", "percent": "%", "_s.": "s"}
"""Unit of a plain number, by a part of its name followed by a dot."""


@dataclass(frozen=True)
class Comparison:
    """One measurement on both sides. A side is None if it has no figure, for example because all requests failed.

    Attributes:
        unit: Empty for a count, which has no ratio.
        errors: Failed requests of our side and of the baseline.
    """

    name: str
    unit: str
    ours: float | None
    baseline: float | None
    errors: tuple[int, int] = (0, 0)

    @property
    def ratio(self) -> float | None:
        """Our cost divided by the baseline's, or None if the figures have no meaningful ratio."""
        if not self.unit or self.ours is None or self.baseline is None or self.ours < 0 or self.baseline <= 0:
            return None
        return self.baseline / self.ours if self.unit.endswith("/s") else self.ours / self.baseline


def _figure(name: str, value: Any) -> tuple[float | None, str]:
    """Return the number and the unit of a value in a result file."""
    if isinstance(value, dict) and "wall_s" in value:
        if any(part in name for part in _CONCURRENT):
            return value.get("throughput_per_s"), "/s"
        return value.get("p50_ms"), "ms"
    if isinstance(value, dict):  # One value per member.
        value = statistics.mean(one for one in value.values() if one is not None)
    elif isinstance(value, list):  # Lost writes.
        value = len(value)
    elif isinstance(value, str):  # The message of a failed suite.
        value = 1
    return value, next((unit for part, unit in _UNITS.items() if part in f"{name}."), "")


def compare(ours: Iterable[Path], baseline: Iterable[Path]) -> dict[str, Comparison]:
    """Return the comparison of each measurement in two sets of result files, by name."""
    sides = [[json.loads(path.read_text())["results"] for path in paths] for paths in (ours, baseline)]
    comparisons = {}
    for name, example in {name: value for runs in sides for run in runs for name, value in run.items()}.items():
        medians, errors = [], []
        for values in ([run[name] for run in runs if name in run] for runs in sides):
            figures = [figure for value in values if (figure := _figure(name, value)[0]) is not None]
            medians.append(statistics.median(figures) if figures else None)
            errors.append(sum(value.get("errors", 0) for value in values if isinstance(value, dict)))
        comparisons[name] = Comparison(name, _figure(name, example)[1], medians[0], medians[1], (errors[0], errors[1]))
    return comparisons


def compare_sides(directory: Path, sides: Sequence[str]) -> dict[str, list[Comparison]]:
    """Return each measurement in a directory of result files by name, with one comparison for each of `sides`."""
    ours = sorted(directory.glob("node-*.json"))
    tables = [compare(ours, sorted(directory.glob(f"{side}-*.json"))) for side in sides]
    names = dict.fromkeys(name for table in tables for name in table)
    return {name: [table.get(name, Comparison(name, "", None, None)) for table in tables] for name in names}


def format_figure(value: float | None, unit: str = "") -> str:
    """Format a figure with about three significant digits."""
    if value is None:
        return "–"
    digits = 0 if abs(value) >= 100 or (not unit and isinstance(value, int)) else 1 if abs(value) >= 10 else 2
    return f"{value:,.{digits}f}{'' if unit in ('', '%', '/s') else ' '}{unit}"


def format_cells(*rows: Comparison) -> list[str]:
    """Return the table cells of one measurement with one or more baselines: ours, each baseline and each ratio."""
    figures = [(rows[0].ours, rows[0].errors[0]), *((row.baseline, row.errors[1]) for row in rows)]
    unit = next((row.unit for row in rows if row.unit), "")
    cells = [format_figure(value, unit) + (f" ({errors} failed)" if errors else "") for value, errors in figures]
    return [*cells, *(format_figure(row.ratio) for row in rows)]


def column_titles(sides: Sequence[str]) -> list[str]:
    """Return the titles of the columns of `format_cells`, given keys of `BASELINES`."""
    titles = [BASELINES[side] for side in sides]
    return ["lxd-node", *titles, *(f"Ratio to {title.split()[0]}" if len(titles) > 1 else "Ratio" for title in titles)]


def format_table(header: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """Return a Markdown table. The columns after the first `text_columns` are aligned right."""
    alignment = ["---"] * text_columns + ["--:"] * (len(header) - text_columns)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, alignment, *rows))


def print_comparison(directory: Path) -> None:
    """Print a Markdown table that compares lxd-node with each side that has result files in a directory."""
    sides = [side for side in BASELINES if any(directory.glob(f"{side}-*.json"))] or ["lxd"]
    rows = compare_sides(directory, sides)
    cells = ([name, *format_cells(*row)] for name, row in rows.items())
    print(format_table(["Measurement", *column_titles(sides)], cells))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="with files such as node-1.json and lxd-1.json")
    print_comparison(parser.parse_args().directory)


if __name__ == "__main__":
    main()
