"""Report a problem that concerns a whole stack once, instead of once for each of its instances."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec

from lxdnode.node.diagnostics.findings import Finding
from lxdnode.node.records import stacks
from lxdnode.node.records.instances import Instance
from lxdnode.node.records.notifications import SEVERITIES
from lxdnode.node.records.projects import qualify


def merge(findings: Iterable[tuple[Instance, Finding]]) -> list[Finding]:
    """Merge the findings of the same type about the instances of one stack into a single finding. Keep the others.

    The subject of a merged finding is the stack, so the problem stays the same when the stack gains or loses a service.
    """
    merged = []
    by_stack = defaultdict[tuple[object, ...], list[tuple[Instance, Finding]]](list)
    for instance, finding in findings:
        if stacks.name_of(instance):
            event = _about_stack(instance, finding.message) if finding.is_event else ""
            by_stack[stacks.key_of(instance), finding.type, event].append((instance, finding))
        else:
            merged.append(finding)
    return merged + [_merge_stack(sorted(found, key=lambda pair: pair[0].name)) for found in by_stack.values()]


def _merge_stack(found: Sequence[tuple[Instance, Finding]]) -> Finding:
    findings = [finding for _instance, finding in found]
    instance, worst = max(found, key=lambda pair: (pair[1].is_outage, SEVERITIES.index(pair[1].severity)))
    stack = qualify(*stacks.key_of(instance))
    names = ", ".join(other.name for other, _finding in found)
    if len(found) > 1 and len({_about_stack(other, finding.message) for other, finding in found}) == 1:
        message = _about_stack(instance, worst.message, f" ({names})")
        remedy = worst.remedy  # A command that names one instance acts on the whole stack.
    else:
        message = f'In stack "{stack}": ' + ". ".join(finding.message for finding in findings)
        remedy = ". ".join(dict.fromkeys(finding.remedy for finding in findings))
    subject = _about_stack(instance, worst.message) if worst.is_event else f"stack {stack}"
    is_shared = all(finding.cluster_wide for finding in findings)
    return msgspec.structs.replace(worst, message=message, remedy=remedy, subject=subject, cluster_wide=is_shared)


def _about_stack(instance: Instance, message: str, details: str = "") -> str:
    """Return a message with an instance's stack in place of the instance."""
    stack = qualify(*stacks.key_of(instance))
    for noun, replacement in (("Instance", "Stack"), ("instance", "stack")):
        message = message.replace(f'{noun} "{instance.qualified_name}"', f'{replacement} "{stack}"{details}', 1)
    return message
