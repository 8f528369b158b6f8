"""Refuse the keys of health checks and updates while an older member would ignore them."""

from typing import Any

from lxdnode.node.instances.records import CONTAINERS
from lxdnode.node.profiles.records import PROFILES
from lxdnode.node.store.schema_version import Feature, require_schema_version
from lxdnode.node.store.tables import Table, Tx, View

_TABLES: dict[str, Table[Any]] = {CONTAINERS.name: CONTAINERS, PROFILES.name: PROFILES}


def check_transaction(tx: Tx) -> None:
    """Raise Invalid if a transaction adds such a key to an instance or profile before all members are upgraded."""
    if tx.level >= Feature.HEALTH_CHECKS.level or tx.is_mandatory:
        return
    for name, _group, id in list(tx.written_keys):
        if (table := _TABLES.get(name)) and _keys(tx, table, id) - _keys(tx.peek, table, id):
            require_schema_version(tx, Feature.HEALTH_CHECKS)


def _keys(view: View, table: Table[Any], id: str) -> set[str]:
    record = view.get(table, id)
    return {key for key in record.config if key.startswith(("healthcheck", "updates."))} if record else set()
