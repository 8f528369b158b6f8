"""Running containers for device tests, managed through a member that does not host them."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from tests.harness.daemons import Cluster, Daemon


class RunningContainer:
    """A container on the first member, managed through the second."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.api: Daemon = cluster[min(2, len(cluster.members))]
        self.holder: Daemon = cluster[1]
        self.name = name
        self.url = f"/1.0/containers/{name}"

    def add_devices(self, **devices: dict[str, str]) -> None:
        """Add or replace devices."""
        self.api.patch(self.url, {"devices": devices})

    def remove_devices(self, *names: str) -> None:
        info = self.api.get(self.url)
        devices = {name: device for name, device in info["devices"].items() if name not in names}
        kept = {key: info[key] for key in ("config", "profiles", "ephemeral", "description")}
        self.api.put(self.url, kept | {"devices": devices})

    def restart(self) -> None:
        self.api.put(f"{self.url}/state", {"action": "restart", "force": True})

    def run(self, *command: str) -> str:
        """Run a command in the container and return its stdout. The command must succeed."""
        return self.api.lxc("exec", "-T", self.name, "--", *command).stdout.decode()

    def fails(self, *command: str) -> bool:
        return self.api.lxc("exec", "-T", self.name, "--", *command, check=False).returncode != 0

    def has_path(self, path: str) -> bool:
        return not self.fails("test", "-e", path)

    def network(self) -> dict[str, Any]:
        result: dict[str, Any] = self.api.get(f"{self.url}/state")["network"]
        return result


ContainerFactory = Callable[..., RunningContainer]


@contextmanager
def container_factory(cluster: Cluster, fingerprint: str) -> Iterator[ContainerFactory]:
    """Provide a factory of running containers. On exit, delete them and check for leaked device files."""
    created: list[RunningContainer] = []

    def create(**fields: Any) -> RunningContainer:
        box = RunningContainer(cluster, f"dev-{len(created)}")
        created.append(box)
        body = {"name": box.name, "source": {"type": "image", "fingerprint": fingerprint}}
        box.api.post("/1.0/containers?target=m1", body | fields)
        box.api.put(f"{box.url}/state", {"action": "start"})
        return box

    yield create
    for box in created:
        box.api.lxc("delete", "--force", box.name, check=False)
        left = [path.name for path in (box.holder.directory / "devices").glob(f"{box.name}/*.*")]
        assert not left
