"""The storage drivers as the `lxd-node` command gets them from the API, for tests without a daemon."""

from dataclasses import asdict

from lxdnode.drivers.storage import registry

DRIVERS = {driver.name: asdict(driver) for driver in registry.describe_all()}
