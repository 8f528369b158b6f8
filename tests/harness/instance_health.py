"""Wait for the results of instances' health checks."""

import time
from typing import Any

from tests.harness.daemons import Daemon, within

STRICT = {"healthcheck.interval": "1", "healthcheck.failure_count": "1", "healthcheck.start_period": "0"}
"""Keys with which every probe decides."""


def wait_health(member: Daemon, name: str, status: str, message: str = "", project: str = "default") -> Any:
    """Wait until an instance has a status, with a message that contains `message`, and return its `health`."""

    def reached() -> Any:
        time.sleep(0.1)  # Frequent requests would take CPU time from the guest.
        health = member.get(f"/1.0/instances/{name}/state?project={project}").get("health")
        return health and health["status"] == status and message in health["message"] and health

    return within(90, f"{name} is {status} {message}", reached)
