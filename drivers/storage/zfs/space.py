"""Divide the space of a ZFS pool among the categories of its volumes, from the properties of their datasets."""

from collections import Counter
from collections.abc import Iterable, Mapping

from lxdnode.drivers.storage.usage import Category
from lxdnode.drivers.storage.zfs.cli import dataset_of
from lxdnode.drivers.storage.zfs.ownership import ZfsObject

PROPERTIES = ("usedbydataset", "usedbysnapshots", "referenced", "origin")


def by_category(datasets: Iterable[ZfsObject], categories: Mapping[str, Category]) -> Counter[Category]:
    """Return the bytes in each category.

    ZFS charges the data of a clone to its origin. After a failover, that would count an instance as a replica. So a
    clone takes over what it uses of an origin in a later category.

    Args:
        datasets: The datasets of the pool, with `PROPERTIES`.
        categories: The category of each dataset that is a volume, by full name.
    """
    values = {entry.name: entry.values for entry in datasets}
    category = {name: categories.get(name, Category.OTHER) for name in values}
    current = {name: int(own["usedbydataset"]) for name, own in values.items()}
    old = {name: int(own["usedbysnapshots"]) for name, own in values.items()}
    totals = Counter[Category]()
    for name in sorted(values, key=category.__getitem__):
        inherited = max(int(values[name]["referenced"]) - int(values[name]["usedbydataset"]), 0)
        origin = dataset_of(values[name].get("origin", ""))
        visited = {name}  # A promotion during the listing can make two datasets the origins of each other.
        while origin in values and origin not in visited and category[origin] > category[name]:
            visited.add(origin)
            for remaining in (old, current):
                taken = min(inherited, remaining[origin])
                remaining[origin] -= taken
                inherited -= taken
                totals[category[name]] += taken
            origin = dataset_of(values[origin].get("origin", ""))
        totals[category[name]] += current[name]
        # A snapshot volume is a clone, whose data stays in a ZFS snapshot of the volume from which it was taken.
        is_live = category[name] in (Category.INSTANCES, Category.VOLUMES)
        totals[Category.SNAPSHOTS if is_live else category[name]] += old[name]
    return totals
