"""A guest that logs each boot and clean shutdown on all of its volumes, so that a lost last write shows."""

from collections.abc import Mapping, Sequence

from tests.harness.daemons import Daemon, within

_INIT = """#!/bin/sh
log() { for directory in DIRECTORIES; do echo $1 >>$directory/log; done; }
trap 'trap "" PWR; log stop; exit 0' PWR
log boot
: >/dev/booted
while :; do sleep 3600 & wait $!; done
"""


class BootLog:
    """A running container on m1. In each of `pools`, it has a volume of its own name, with a snapshot, at /POOL."""

    def __init__(
        self, api: Daemon, name: str, image: str, pools: Sequence[str], config: Mapping[str, str] | None = None
    ) -> None:
        self.api = api
        self.name = name
        self.url = f"/1.0/instances/{name}"
        self.volumes = [f"/1.0/storage-pools/{pool}/volumes/custom/{name}" for pool in pools]
        self._directories = ["/root", *(f"/{pool}" for pool in pools)]
        self.boots = 0
        devices = {"root": {"type": "disk", "path": "/", "pool": "default"}}
        for pool, url in zip(pools, self.volumes, strict=True):
            api.post(f"/1.0/storage-pools/{pool}/volumes/custom?target=m1", {"name": name})
            api.post(f"{url}/snapshots", {"name": "empty"})
            devices[pool] = {"type": "disk", "pool": pool, "source": name, "path": f"/{pool}"}
        body = {"name": name, "source": {"type": "image", "alias": image}, "devices": devices}
        api.post("/1.0/instances?target=m1", body | {"config": {"boot.host_shutdown_timeout": "300", **(config or {})}})
        init = _INIT.replace("DIRECTORIES", " ".join(self._directories))
        api.call("POST", f"{self.url}/files?path=/sbin/init", init.encode(), {"X-LXD-mode": "0755"})
        api.put(f"{self.url}/state", {"action": "start"})
        self.check()

    def run(self, script: str) -> str:
        """Run a shell script in the guest, and return its output."""
        return self.api.lxc("exec", "-T", self.name, "--", "sh", "-ec", script).stdout.decode()

    def forget_killed_start(self) -> None:
        """Drop the boot of a start that a daemon crash cut short. A lost shutdown still shows."""
        line = 2 * self.boots + 2  # The last checked boot is followed by its shutdown, the killed boot and this one.
        logs = " ".join(f"{directory}/log" for directory in self._directories)
        self.run(f"test -e /dev/booted; for log in {logs}; do sed -i '{line}{{/boot/d}}' $log; done")

    def check(self) -> str:
        """Wait until the guest has booted with complete logs and next to its volumes, and return its member."""

        def location() -> str:
            logs = self.run("; ".join(f"echo $(cat {directory}/log)" for directory in self._directories)).splitlines()
            boots = max(logs[0].count("boot"), self.boots, 1)
            assert set(logs) == {" stop ".join(["boot"] * boots)}, logs
            self.boots = boots
            record = self.api.get(self.url)
            assert record["status"] == "Running"
            assert all(self.api.get(url)["location"] == record["location"] for url in self.volumes)
            return str(record["location"])

        return str(within(60, f"{self.name} runs with all of its data", location))
