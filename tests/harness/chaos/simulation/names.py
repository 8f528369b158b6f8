"""Rule 7: a DNS alias leads only to its owner, and never to a copy.

The answers come from the hosts files that the daemons write for the overlay's dnsmasq.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from lxdnode.drivers.network.dnsmasq import dns_label
from lxdnode.drivers.network.overlay.namespace import OVERLAYS
from tests.harness.chaos.random_workload.model import Item, Model
from tests.harness.chaos.random_workload.observer import qualified_name
from tests.harness.chaos.simulation.fakes.overlay import NAMES_DIRECTORY, written_lines
from tests.harness.chaos.simulation.host import hosts

WRONG_NAME = "a name leads to another instance"


class Answer(NamedTuple):
    """On `member`, an alias resolves to the address of the instance whose own DNS name is `label`."""

    member: str
    alias: str
    label: str

    def __str__(self) -> str:
        return f"on {self.member}, {self.alias} leads to {self.label}"


def _answers(lines: Iterable[tuple[str, str]]) -> Iterator[Answer]:
    for member, line in sorted(lines):
        _address, _full_name, label, *aliases = line.split()
        yield from (Answer(member, alias, label) for alias in aliases if alias.endswith(".internal"))


def _label(instance: Item) -> str:
    return dns_label(qualified_name(instance.project, instance.name))


def served() -> list[Answer]:
    """Return what the hosts answer now."""
    pattern = f"{OVERLAYS}/*/{NAMES_DIRECTORY}/[0-9]*"
    files = ((host.name, file) for host in hosts.values() for file in host.directory.glob(pattern))
    return list(_answers((member, line) for member, file in files for line in file.read_text().splitlines()))


def problems(model: Model) -> list[str]:
    """Describe the present answers that lead to an instance that may not have the alias, or to several services."""
    instances = {_label(instance): instance for instance in model.live("instance")}
    found = []
    first_owners: dict[str, Item] = {}
    for answer in served():
        instance = instances.get(answer.label)
        if instance is None or answer.alias not in instance.aliases:
            found.append(str(answer))
            continue
        first = first_owners.setdefault(answer.alias, instance)
        if first is not instance and first not in model.stack(instance.project, instance.stack):
            found.append(f"{answer}, but also to {first.label}, which is not in one stack with it")
    return found


def passing_problems(models: Sequence[Model]) -> list[str]:
    """Describe the answers since the previous call that none of some models allows.

    This finds the copies that exist only during a step, such as opened diverged data.
    """
    answers = list(_answers(written_lines))
    written_lines.clear()
    items = [item for model in models for item in model.items] if answers else []
    aliases = {(item.id, alias) for item in items for alias in item.aliases}
    labels = {(item.id, _label(item)) for item in items if item.kind == "instance"}
    allowed = {(alias, label) for owner, alias in aliases for id, label in labels if id == owner}
    return [str(answer) for answer in answers if (answer.alias, answer.label) not in allowed]
