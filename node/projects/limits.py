"""Compute how much of each `limits.*` key a project has allocated.

Limits apply to configured values, not to consumption. Objects count while they are being created or deleted.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace

from lxdnode.drivers.config import format_size, parse_integer, parse_size
from lxdnode.drivers.devices.disk import is_root
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE, label
from lxdnode.node.errors import Forbidden
from lxdnode.node.records.images import IMAGES, image_group
from lxdnode.node.records.instances import INSTANCES, Config, Expanded, Instance, InstanceIndex, expand
from lxdnode.node.records.networks import NETWORKS
from lxdnode.node.records.projects import HELD_ALLOCATIONS, Project, find_project
from lxdnode.node.records.storage import POOLS, VOLUMES, Volume, custom_volume_ids
from lxdnode.node.store.tables import View

DISK = "limits.disk"
POOL_PREFIX = "limits.disk.pool."
_SUMS = ("limits.cpu", DISK, "limits.memory", "limits.processes")
LIMITS = ("limits.containers", "limits.instances", "limits.networks", "limits.virtual-machines", *_SUMS)
_SIZES = (DISK, "limits.memory")
_ENFORCE = "limits.memory.enforce"


@dataclass(frozen=True)
class Allocation:
    """How much one instance, volume or network counts towards one of its project's limits.

    Attributes:
        owner: Description of the object, such as `container "web"`.
        key: The object's key that sets the amount.
        value: The key's value.
        remedy: How to make the amount countable, if not by setting the key to a fixed amount.
    """

    owner: str
    limit: str
    key: str = ""
    value: str = "1"
    remedy: str = ""

    @property
    def amount(self) -> int | None:
        """The amount that counts towards the limit.

        It is None if the value is unlimited, a percentage or a list of CPUs.
        """
        try:
            amount = _parser(self.limit)(self.value)
        except ValueError:
            return None
        return amount if amount > 0 else None

    def require_amount(self, project: Project) -> int:
        """Return the amount, or raise Forbidden if it cannot be counted against the project's limit."""
        if (amount := self.amount) is not None:
            return amount
        problem = f'has {self.key} "{self.value}"' if self.value else f"has no {self.key}"
        remedy = self.remedy or f"set it to a fixed {'size' if self.limit.startswith(_SIZES) else 'number'} above zero"
        raise Forbidden(f'Project "{project.name}" has "{self.limit}", but {self.owner} {problem}: {remedy}')


def _parser(limit: str) -> Callable[[str], int]:
    return parse_size if limit.startswith(_SIZES) else parse_integer


def configured(project: Project) -> dict[str, int]:
    """Return the limits that a project sets, with sizes in bytes."""
    return {limit: _parser(limit)(project.config[limit]) for limit in _limits_of(project) if limit in project.config}


def _limits_of(project: Project | None) -> list[str]:
    """Return the general limits, and those that a project sets for single pools."""
    keys = project.config if project else ()
    return [*LIMITS, *sorted(key for key in keys if key.startswith(POOL_PREFIX))]


def disk_limit_key(view: View, project: str, pool: str) -> str:
    """Return the key that limits a project's disk space in a pool, or "" if there is none."""
    record = find_project(view, project)
    return next((key for key in (POOL_PREFIX + pool, DISK) if record and key in record.config), "")


def general_limit(limit: str) -> str:
    """Return `limits.disk` if given the key of one pool's disk limit. Any other key is returned unchanged."""
    return DISK if limit.startswith(POOL_PREFIX) else limit


def format_amount(limit: str, amount: int) -> str:
    """Format an amount of a limit for an error message."""
    return f"{format_size(amount)} ({amount} bytes)" if limit.startswith(_SIZES) and amount >= 1000 else str(amount)


def of_instance(instance: Expanded) -> list[Allocation]:
    """Return how much an instance counts towards each of its project's limits."""
    is_vm = instance.type == VIRTUAL_MACHINE
    owner = label(instance.type, instance.name)
    root = next(filter(is_root, instance.devices.values()), {})
    size = root.get("size", "")
    with suppress(ValueError):
        if is_vm and parse_size(size):
            size = str(parse_size(size) + parse_size(root.get("size.state", "")))
    skipped = (DISK, "limits.processes") if is_vm else (DISK,)
    return [
        Allocation(owner, "limits.virtual-machines" if is_vm else "limits.containers"),
        Allocation(owner, "limits.instances"),
        *_of_disk(owner, instance.record.pool, 'root disk "size"', size),
        *(_of_key(owner, limit, instance.config) for limit in _SUMS if limit not in skipped),
    ]


def with_held(allocations: list[Allocation], held: Mapping[str, int]) -> list[Allocation]:
    """Return how much an instance counts towards its project's limits while a lowered limit is not in effect yet.

    Each amount is at least the old one, which the instance's `HeldAllocation` records.
    """
    return [
        replace(allocation, value=str(amount))
        if allocation.amount and (amount := held.get(general_limit(allocation.limit), 0)) > allocation.amount
        else allocation
        for allocation in allocations
    ]


def _of_disk(owner: str, pool: str, key: str, size: str) -> list[Allocation]:
    return [Allocation(owner, limit, key, size) for limit in (DISK, POOL_PREFIX + pool)]


def _of_key(owner: str, limit: str, config: Config) -> Allocation:
    """Return what an instance allocates by the key that has the limit's name. A soft memory limit bounds nothing."""
    if limit == "limits.memory" and config.get(_ENFORCE) == "soft":
        return Allocation(owner, limit, f'"{_ENFORCE}"', "soft", remedy='set it to "hard"')
    return Allocation(owner, limit, f'"{limit}"', config.get(limit, ""))


def of_volume(pool: str, volume: Volume) -> list[Allocation]:
    """Return how much a custom volume in the named pool counts towards its project's limits."""
    return _of_disk(f'custom volume "{volume.name}"', pool, '"size"', volume.config.get("size", ""))


def of_network(name: str) -> Allocation:
    """Return how much a managed network counts towards its project's limits."""
    return Allocation(f'network "{name}"', "limits.networks")


def of_project(view: View, project: str) -> Iterator[Allocation]:
    """Yield everything that counts towards a project's limits, without reading the objects of other projects."""
    for id, _instance in view.in_project(INSTANCES, project):
        yield from of_instance(expand(view, id))
    yield from _of_other_objects(view, project)


def _of_other_objects(view: View, project: str, without: Collection[str] = ()) -> Iterator[Allocation]:
    for pool_id, pool in view.all(POOLS):
        for id in custom_volume_ids(view, pool_id, project):
            volume = view.get(VOLUMES, id, pool_id)
            if volume and id not in without:
                yield from of_volume(pool.name, volume)
    yield from (of_network(network.name) for _id, network in view.in_project(NETWORKS, project))


def _shape(instance: Instance) -> Hashable:
    """Return a value that instances have in common only if they are in one project and allocate the same."""
    own = tuple(instance.config.get(key) for key in (*_SUMS, _ENFORCE))
    roots = repr(list(filter(is_root, instance.devices.values())))
    # If several profiles have a root disk, the names of the instance's devices decide which one is not replaced.
    names = tuple(instance.devices) if len(instance.profiles) > 1 else ()
    return instance.project, instance.type, instance.pool, own, roots, names, *instance.profiles


_shapes_by_project = InstanceIndex[str, Hashable](
    lambda _view, _id, instance: [(instance.project, _shape(instance), 1)]
)
_ids_by_shape = InstanceIndex[Hashable, str](lambda _view, id, instance: [(_shape(instance), id, 1)])


def usage(view: View, project: str, without: Collection[str] = ()) -> dict[str, int]:
    """Return the allocated amount of every limit. Objects without a fixed amount are left out.

    Args:
        without: IDs of instances and custom volumes to leave out too.
    """
    totals = Counter[str]()

    def add(allocations: Iterable[Allocation], times: int = 1) -> None:
        for allocation in allocations:
            totals[allocation.limit] += times * (allocation.amount or 0)

    for shape, count in _shapes_by_project.get(view, project).items():
        example = next(iter(_ids_by_shape.get(view, shape)))
        add(of_instance(expand(view, example)), count)
    held = {id: record.amounts for id, record in view.all(HELD_ALLOCATIONS)}
    for id in {*held, *without}:
        if (instance := view.get(INSTANCES, id)) and instance.project == project:
            counted = of_instance(expand(view, id))
            add(counted, -1)
            add([] if id in without else with_held(counted, held[id]))
    add(_of_other_objects(view, project, without))
    return {limit: totals[limit] for limit in _limits_of(find_project(view, project))}


def image_usage(view: View, project: str) -> int:
    """Return the total size of a project's images in bytes."""
    return sum(image.size for _id, image in view.all(IMAGES, image_group(project)) if image.phase == "created")
