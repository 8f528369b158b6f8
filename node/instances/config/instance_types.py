"""Map instance types such as `c2-m4` or `t2.micro` to CPU and memory limits (API extension `instance_types`).

Cloud instance types come from a packaged table. Unlike LXD, this does not download a longer table, so that the meaning
of a request never depends on another server.
"""

import re
from functools import cache
from importlib.resources import files
from math import ceil
from typing import Any

import yaml

from lxdnode.node.errors import Invalid

_PART = re.compile(r"([cm])(\d+(?:\.\d+)?)")


def limits(instance_type: str) -> dict[str, str]:
    """Return the `limits.*` keys for an instance type.

    Accepts a CPU count and gigabytes of memory in either order (`c2-m4`, `c0.5-m0.2`, `c1`, `m8`), or a cloud instance
    type (`t2.micro`, `aws:t2.micro`).

    Raises:
        Invalid: The instance type is malformed, unknown or ambiguous.
    """
    matches = [_PART.fullmatch(part) for part in instance_type.split("-")]
    if all(matches):
        sizes = {match[1]: float(match[2]) for match in matches if match}
        return _limits(sizes.get("c", 0), sizes.get("m", 0))
    known = _find(instance_type)
    return _limits(float(known.get("cpu", 0)), float(known.get("mem", 0)))


def _limits(cpus: float, gigabytes: float) -> dict[str, str]:
    config: dict[str, str] = {}
    if cpus:
        cpu_count = max(ceil(cpus), 1)
        config["limits.cpu"] = str(cpu_count)
        if cpus < cpu_count:
            config["limits.cpu.allowance"] = f"{int(cpus / cpu_count * 100)}%"
    if gigabytes:
        config["limits.memory"] = f"{int(gigabytes * 1024)}MB"
    return config


def _find(instance_type: str) -> dict[str, Any]:
    cloud, colon, name = instance_type.rpartition(":")
    if ":" in cloud or (colon and not (cloud and name)):
        raise Invalid(f"Bad instance type: {instance_type}")
    matches = [types[name] for source, types in _table().items() if name in types and cloud in ("", source)]
    if not matches:
        raise Invalid(f"Provided instance type doesn't exist: {instance_type}")
    if len(matches) > 1:
        raise Invalid(f"Ambiguous instance type provided: {instance_type}")
    return matches[0]


@cache
def _table() -> dict[str, dict[str, dict[str, Any]]]:
    """Load the packaged instance type table, which maps cloud and type name to `cpu` and `mem` in GB."""
    text = (files("lxdnode.node.instances.config") / "instance-types.yaml").read_text()
    table: dict[str, dict[str, dict[str, Any]]] = yaml.safe_load(text)
    return table
