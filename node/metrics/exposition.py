"""Encode samples in Prometheus's text format, with prometheus_client."""

import re
from collections.abc import Iterable, Set
from itertools import accumulate

import prometheus_client

from lxdnode.node.metrics.definitions import METRICS
from lxdnode.raft.histogram import BOUNDS, Histogram

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_DEFINITIONS = {metric.name: metric for metric in METRICS}
_BUCKETS = slice(1, len(BOUNDS), 3)
"""The buckets to export, which are about a factor of two apart."""
_LIMITS = [f"{bound:.3g}" for bound in BOUNDS[_BUCKETS]]


class Samples:
    """The samples of one scrape. Label values are given in the order of the metric's definition."""

    def __init__(self) -> None:
        self._families = {
            # The library adds the suffix of a counter itself.
            metric.name: prometheus_client.Metric(
                metric.name.removesuffix("_total") if metric.type == "counter" else metric.name,
                metric.help,
                metric.type,
            )
            for metric in METRICS
        }

    def add(self, name: str, value: float, *labels: str) -> None:
        """Add a sample of a counter or gauge."""
        self._families[name].add_sample(name, dict(zip(_DEFINITIONS[name].labels, labels, strict=True)), value)

    def add_histogram(self, name: str, histogram: Histogram, *labels: str) -> None:
        """Add the buckets, sum and count of a histogram."""
        family, named = self._families[name], dict(zip(_DEFINITIONS[name].labels, labels, strict=True))
        counts = list(accumulate(histogram.counts))
        for limit, count in (*zip(_LIMITS, counts[_BUCKETS], strict=True), ("+Inf", counts[-1])):
            family.add_sample(f"{name}_bucket", named | {"le": limit}, count)
        family.add_sample(f"{name}_sum", named, histogram.total)
        family.add_sample(f"{name}_count", named, counts[-1])

    def collect(self) -> Iterable[prometheus_client.Metric]:
        """Return the metrics that have samples. This is prometheus_client's collector interface."""
        return [family for family in self._families.values() if family.samples]

    def of_projects(self, projects: Set[str]) -> "Samples":
        """Return the samples whose `project` label is one of `projects`."""
        selected = Samples()
        for name, family in self._families.items():
            selected._families[name].samples = [
                sample for sample in family.samples if sample.labels.get("project") in projects
            ]
        return selected

    def encode(self) -> bytes:
        """Return the response body. As in LXD, it ends with `# EOF`. With many instances, call this in a thread."""
        return prometheus_client.generate_latest(self) + b"# EOF\n"


def with_incus_names(body: bytes) -> bytes:
    """Rename LXD's metrics in an encoded scrape to those of Incus. With many instances, call this in a thread."""
    name = re.compile(rb"(# HELP |# TYPE )?lxd_(?!node_)")
    lines = body.splitlines(keepends=True)
    return b"".join(line.replace(b"lxd_", b"incus_", 1) if name.match(line) else line for line in lines)
