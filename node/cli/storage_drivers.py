"""Ask the server which storage drivers it has, and what they can do."""

from collections.abc import Mapping
from typing import Any

from lxdnode.node.cli.client import Client

Driver = Mapping[str, Any]
"""An entry of GET /1.0/metadata/storage-drivers. `StorageDriver` in drivers/storage/registry.py explains its fields."""
Drivers = Mapping[str, Driver]


def fetch(client: Client) -> Drivers:
    """Return all storage drivers by name, the most recommended first, including drivers that are not installed."""
    return {driver["name"]: driver for driver in client.request("GET", "/1.0/metadata/storage-drivers")}


def recommended(drivers: Drivers) -> str | None:
    """Return the name of the best installed driver whose instances fail over without shared storage, or None."""
    return next((name for name, driver in drivers.items() if driver["installed"] and driver["replicated"]), None)
