"""Hide the values of secret keys from clients that may only view an object."""

from typing import Any, TypeVar

import msgspec

from lxdnode.api.types.instances import Instance, Snapshot
from lxdnode.node.auth.grants import Entitlement, Grants
from lxdnode.node.records.instance_keys import INSTANCE_KEYS

_REVEALING = (Entitlement.EDIT, Entitlement.FILES)
_State = dict[str, Any] | msgspec.Raw | None
T = TypeVar("T", Instance, Snapshot)


def may_read(grants: Grants, project: str, id: str = "") -> bool:
    """Return whether grants reveal an instance's secrets. Clients that edit or copy it send its configuration back."""
    return grants.instance_filter(*_REVEALING)(project, id)


def hide(config: dict[str, str]) -> dict[str, str]:
    """Return the configuration of an instance or profile without its secret values."""
    return INSTANCE_KEYS.redacted(config)


def hide_in(rendered: T) -> T:
    """Return an instance or snapshot without its secret values."""
    return msgspec.structs.replace(
        rendered, config=hide(rendered.config), expanded_config=hide(rendered.expanded_config)
    )


def visible_state(state: _State, grants: Grants, project: str, id: str) -> _State:
    """Return an instance's state, without the output of its health check unless `grants` allow reading its logs."""
    if grants.allows(Entitlement.EXEC, project, id):
        return state
    if isinstance(state, msgspec.Raw) and b'"health"' in bytes(state):  # Decoding all would slow down long lists.
        state = msgspec.json.decode(state)
    if isinstance(state, dict) and state.get("health"):
        return state | {"health": msgspec.to_builtins(state["health"]) | {"output": ""}}
    return state
