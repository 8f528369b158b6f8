"""Operations on stacks and on DNS aliases. The restore of a stack is among the backup operations."""

from dataclasses import replace
from functools import partial

from tests.harness.chaos.random_workload.failover_operations import SHORT_INTERVAL
from tests.harness.chaos.random_workload.generator import Builder, Generator, request
from tests.harness.chaos.random_workload.instance_operations import configure
from tests.harness.chaos.random_workload.model import FAST, MEMBERS, Item, Model, need
from tests.harness.chaos.random_workload.observer import ALIASES
from tests.harness.chaos.random_workload.operation import Operation
from tests.harness.chaos.random_workload.site import IMAGE, NIC, collection, url

_STACK = "stack.name"


def _stack_name(g: Generator) -> str:
    """Return one of two names, so that a stack may exist already, perhaps on another member."""
    return g.one_of([f"{g.prefix}k0", f"{g.prefix}k1"])


def _in_stack(g: Generator) -> Item:
    """Return an instance that is in a stack, and note that the operation concerns that whole stack."""
    instance = g.instance(lambda instance: instance.stack)
    g.about += [other.name for other in g.model.stack(instance.project, instance.stack)]
    return instance


def launch_in_stack(g: Generator) -> Operation:
    """Launch an instance in a stack, usually in an existing one. The cluster chooses the member."""
    joins = g.chance(0.9) and any(item.stack and g.is_near(item.name) for item in g.model.live("instance"))
    peer = _in_stack(g) if joins else None
    stack = peer.stack if peer else _stack_name(g)
    new = replace(g.new("instance", peer.project if peer else g.project(), FAST, ""), stack=stack)

    def created(model: Model, member: str, is_running: bool) -> None:
        model.add(replace(new, member=member, is_running=is_running))

    body = {"name": new.name, "source": IMAGE, "config": {_STACK: stack, **SHORT_INTERVAL}, "start": True}
    return Operation(
        f"launch {new.project}/{new.name} in the stack {stack}",
        request("POST", collection(new), body),
        [partial(created, member=member, is_running=True) for member in MEMBERS],
        failed=[partial(created, member=member, is_running=False) for member in MEMBERS],
        members=[peer.member] if peer else MEMBERS,
    )


def _stack_change(instance: Item, stack: str) -> Operation:
    def effect(model: Model) -> None:
        now = model.find(instance)
        # The instance may have failed over to the stack's member first. Rule 6 still finds a stack that is split.
        may_have_failed_over = bool(model.outage) and now.is_protected
        need(may_have_failed_over or all(other.member == now.member for other in model.stack(now.project, stack)))
        now.stack = stack

    return replace(configure(instance, {_STACK: stack, **SHORT_INTERVAL}), done=[effect])


def join_stack(g: Generator) -> Operation:
    """Put an instance into a stack, which may be a new one. The instance may be in another stack now."""
    instance = g.instance()
    stack = _stack_name(g)
    g.require(stack != instance.stack)
    g.about += [other.name for other in g.model.stack(instance.project, stack)]
    return _stack_change(instance, stack)


def leave_stack(g: Generator) -> Operation:
    return _stack_change(_in_stack(g), "")


def protect_stack(g: Generator) -> Operation:
    """Protect or unprotect a stack, as `lxd-node protect` and `lxd-node unprotect` do."""
    instance = _in_stack(g)
    is_on = g.chance(0.4) or not instance.is_protected
    body = {"skip_backups": g.chance(0.7)}

    def check(_before: Model, after: Model) -> str:
        group = (item for item in after.service(need(after.by_id(instance.id))) if item.kind == "instance")
        unchanged = [item.label for item in group if item.is_protected != is_on]
        return f"the protection of {unchanged} is unchanged" if unchanged else ""

    return Operation(
        f"{'protect' if is_on else 'unprotect'} the stack {instance.stack} of {instance.label}",
        request("PUT" if is_on else "DELETE", url(instance, "/protection"), body if is_on else None),
        members=[instance.member],
        check=check,
    )


def move_stack(g: Generator) -> Operation:
    """Move a stack with the rest of its group, as `lxd-node move` does."""
    instance = _in_stack(g)
    member = g.member(instance.member)
    return Operation(
        f"move the stack {instance.stack} of {instance.label} to {member}",
        request("POST", url(instance, target=member), {"migration": True, "live": False, "with_group": True}),
        [lambda model: model.move_service(model.find(instance), member)],
        members=[instance.member, member],
    )


def give_alias(g: Generator) -> Operation:
    """Give an instance a new DNS alias. Sometimes ask for that of another instance, which only a stack may share."""
    instance = g.instance()
    known = sorted({alias for item in g.model.items if item.project == instance.project for alias in item.aliases})
    is_known = g.chance(0.3) and known
    alias = g.one_of(known) if is_known else f"a{g.number()}.{instance.project}.internal"

    def effect(model: Model) -> None:
        model.find(instance).aliases |= {alias}

    run = request("PATCH", url(instance), {"devices": {"eth0": NIC | {ALIASES: alias}}})
    return Operation(f"give {instance.label} the alias {alias}", run, [effect], members=[instance.member])


WEIGHTS: dict[Builder, float] = {
    launch_in_stack: 5,
    join_stack: 3,
    leave_stack: 1.5,
    protect_stack: 4,
    move_stack: 4,
    give_alias: 4,
}
