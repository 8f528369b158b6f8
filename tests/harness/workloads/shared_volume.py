"""Two guests that log their boots and shutdowns on a volume that they share, so that their order shows."""

from collections.abc import Mapping

from tests.harness.daemons import Daemon, within

_INIT = """#!/bin/sh
log() { echo $1-NAME >>/shared/log; echo $1 >>/root/log; }
trap 'trap "" PWR; log stop; exit 0' PWR
log boot
while :; do sleep 3600 & wait $!; done
"""
_ORDER = {
    "front": {"boot.stop.priority": "2"},
    "back": {"boot.autostart.priority": "2", "boot.autostart.delay": "1"},
}
"""`front` is older, so its transfers carry the volume. It starts last and stops first."""


class SharedVolume:
    """The running containers `front` and `back` on m1, with the volume `shared` of a pool at /shared."""

    def __init__(self, api: Daemon, image: str, pool: str, config: Mapping[str, str] | None = None) -> None:
        self.api = api
        self.volume = f"/1.0/storage-pools/{pool}/volumes/custom/shared"
        self.disk = {"shared": {"type": "disk", "pool": pool, "source": "shared", "path": "/shared"}}
        api.post(f"/1.0/storage-pools/{pool}/volumes/custom?target=m1", {"name": "shared"})
        api.post(f"{self.volume}/snapshots", {"name": "empty"})
        for name, order in _ORDER.items():
            body = {"name": name, "source": {"type": "image", "alias": image}, "devices": self.disk}
            api.post("/1.0/instances?target=m1", body | {"config": {**order, **(config or {})}})
            init = _INIT.replace("NAME", name).encode()
            api.call("POST", f"/1.0/instances/{name}/files?path=/sbin/init", init, {"X-LXD-mode": "0755"})
        for name in reversed(_ORDER):
            api.put(f"/1.0/instances/{name}/state", {"action": "start"})
            within(30, f"{name} has booted", lambda name=name: f"boot-{name}" in self.read(name, "/shared/log"))

    def read(self, name: str, path: str) -> str:
        """Return the content of a file as an instance sees it."""
        return self.api.request("GET", f"/1.0/instances/{name}/files?path={path}")[2].decode()

    def write(self, name: str, path: str, text: str) -> None:
        """Replace a file through an instance."""
        self.api.call("POST", f"/1.0/instances/{name}/files?path={path}", text.encode())

    def location(self) -> str:
        """Return the member on which both run, next to their volume."""
        records = [self.api.get(f"/1.0/instances/{name}") for name in _ORDER]
        assert [record["status"] for record in records] == ["Running"] * len(_ORDER)
        [member] = {record["location"] for record in (*records, self.api.get(self.volume))}
        return str(member)

    def check(self, boots: int) -> str:
        """Wait until both have booted that often, in order and after clean shutdowns, and return their member."""
        expected = " stop-front stop-back ".join(["boot-back boot-front"] * boots)

        def location() -> str:
            for name in _ORDER:
                log = self.read(name, "/shared/log").split()
                assert log == expected.split(), log
                assert self.read(name, "/root/log").split() == " stop ".join(["boot"] * boots).split()
            return self.location()

        return str(within(60, "both run with all of their data", location))
