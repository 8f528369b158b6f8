"""Applications on the lab's pools, and therefore also with AppArmor and cgroup v2."""

import pytest

from tests.harness.application_runs import launch, run_in, wait_for_output
from tests.harness.copy_site import REQUIREMENTS
from tests.harness.daemons import ApiError, Daemon
from tests.harness.oci_images import shell
from tests.harness.pools import temporary_pool
from tests.harness.registry import Registry

pytestmark = pytest.mark.lab


@pytest.mark.parametrize("driver", ["zfs"])  # Only there does a rollback delete newer snapshots.
def test_user_writes_its_volume_through_a_rollback_and_an_update(
    server: Daemon, registry: Registry, driver: str
) -> None:
    def command(version: str, last: str) -> list[str]:
        return ["sh", "-ec", f"echo {version} >> /data/versions; ip route > /dev/stderr; exec {last}"]

    REQUIREMENTS[driver]()
    image = shell().with_config(User="postgres", Cmd=command("first", "httpd -f -h /www"))
    config = {"healthcheck.http": "80", "healthcheck.start_period": "600", "updates.rollback_volumes": "true"}
    disk = {"type": "disk", "pool": "apps"}
    devices = {"root": disk | {"path": "/"}, "data": disk | {"source": "data", "path": "/data"}}
    with temporary_pool(server, "apps", driver, {"size": "1GiB", "volume.size": "64MiB"}):
        server.lxc("storage", "volume", "create", "apps", "data")
        launch(server, registry, driver, image, config=config, devices=devices)
        wait_for_output(server, driver, "default via")
        registry.push(f"{driver}:1", image.with_config(Cmd=command("broken", "false")))
        with pytest.raises(ApiError, match="old image and the old data"):
            server.post(f"/1.0/instances/{driver}/update", {})
        wait_for_output(server, driver, "default via", 3)
        registry.push(f"{driver}:1", image.with_config(Cmd=command("second", "httpd -f -h /www")))
        server.post(f"/1.0/instances/{driver}/update", {})
        assert run_in(server, driver, "cat /data/versions").split() == ["first", "first", "second"]
        server.lxc("delete", "--force", driver)
        server.lxc("storage", "volume", "delete", "apps", "data")
