"""Draw the plots of doc/development/benchmarks.md from the committed benchmark results."""

from typing import Any

import matplotlib
from matplotlib.figure import Figure

from tests.bench.published import ROOT, load, targets
from tests.bench.soak import TOLERANCE

_DIRECTORY = ROOT / "doc/development/benchmarks"
_MET, _MISSED = "tab:blue", "tab:orange"


def _ratios() -> Any:
    shown = [target for target in reversed(targets()) if not target.absolute]
    figure = Figure(figsize=(8, 1 + len(shown) / 4), layout="constrained")
    axes = figure.subplots()
    titles = [target.title for target in shown]
    colors = [_MET if target.is_met else _MISSED for target in shown]
    axes.barh(titles, [target.row.ratio or 0 for target in shown], color=colors)
    axes.scatter([target.limit for target in shown], titles, marker="|", s=200, color="black", label="Target", zorder=3)
    axes.axvline(1, color="gray", linestyle=":", label="Equal cost")
    axes.set_xlabel("Cost of lxd-node divided by that of LXD 5.0.2 (lower is better)")
    axes.legend()
    return figure


def _scale() -> Any:
    points = load("scale.json")["results"]["points"]
    figure: Any = Figure(figsize=(9, 5.5), layout="constrained")
    panels = {
        "Write, ms": {"profile_write_ms": "Profile", "container_create_ms": "New container"},
        "List, ms": {"list_recursion1_ms": "Containers", "list_recursion2_ms": "With state"},
        "Memory, MiB": {"leader_memory_MiB": "Leader", "member_memory_MiB": "Follower"},
        "Idle CPU, %": {"leader_idle_cpu_percent": "Leader", "member_idle_cpu_percent": "Follower"},
    }
    series = (
        ("containers", "Containers (3 members)", [point for point in points if point["members"] == 3]),
        ("members", "Members (10,000 containers)", [point for point in points if point["containers"] == 10_000]),
    )
    for subfigure, (variable, label, selected) in zip(figure.subfigures(2), series, strict=True):
        subfigure.supxlabel(label, fontsize="medium")
        for axes, (title, lines) in zip(subfigure.subplots(1, len(panels)), panels.items(), strict=True):
            for key, name in lines.items():
                axes.plot([one[variable] for one in selected], [one[key] for one in selected], "o-", label=name)
            axes.set(title=title, ylim=(0, axes.get_ylim()[1] * 1.4), xlim=(0, None))
            axes.legend(fontsize="small", loc="upper left")
    return figure


def _soak() -> Any:
    samples = load("soak.json")["results"]["samples"]
    minutes = [sample["minute"] for sample in samples]
    figure = Figure(figsize=(9, 6), layout="constrained")
    for axes, resource in zip(figure.subplots(3, 3, sharex=True).flat, TOLERANCE, strict=True):
        axes.plot(minutes, [sample[resource] for sample in samples])
        axes.set(title=resource.replace("_", ", ").capitalize().replace("mib", "MiB"))
        axes.set_ylim(0, axes.get_ylim()[1] * 1.2)
    figure.supxlabel("Minutes", fontsize="medium")
    return figure


def main() -> None:
    # Without a date and random IDs, the same results give the same files.
    matplotlib.rcParams.update({"svg.hashsalt": "lxd-node", "svg.fonttype": "none", "font.size": 9})
    _DIRECTORY.mkdir(exist_ok=True)
    for name, draw in (("ratios", _ratios), ("scale", _scale), ("soak", _soak)):
        draw().savefig(_DIRECTORY / f"{name}.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
