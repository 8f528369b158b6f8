"""A name leads to the instance that owns it, and never to a copy of that instance."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.projects import delete_containers
from tests.harness.restricted import Client


@pytest.fixture(params=["overlay", pytest.param("bridge", marks=pytest.mark.release)])
def api(server: Daemon, fingerprint: str, request: pytest.FixtureRequest) -> Iterator[Daemon]:
    """A server with the running instance `app` and with `store`, which has the alias `db` and is in a stack."""
    server.lxc(
        "network", "create", "names", f"--type={request.param}", "ipv4.address=10.77.0.1/24", "ipv6.address=none"
    )
    server.lxc("config", "set", "trash.retention=1d")
    for name in ("app", "store"):
        server.lxc("init", fingerprint, name, "--network=names")
    server.lxc("config", "device", "set", "app", "eth0", "ipv4.address=10.77.0.88")
    server.lxc("config", "device", "set", "store", "eth0", "ipv4.address=10.77.0.99", "dns.aliases=db")
    server.lxc("config", "set", "store", "stack.name=shop")
    server.lxc("start", "app")
    server.lxc("exec", "app", "--", "sh", "-c", "ip address replace 10.77.0.88/24 dev eth0; ip link set eth0 up")
    yield server
    server.lxc("config", "set", "trash.retention=0d")
    delete_containers(server, "default")
    server.command("trash", "empty", "--yes")
    server.lxc("network", "delete", "names")


def wait_for(api: Daemon, name: str, *expected: str) -> None:
    def answers() -> tuple[str, ...]:
        script = f"nslookup -type=a {name}.lxd 10.77.0.1 | awk '/^Name/ {{getline; print $NF}}' | sort"
        return tuple(api.lxc("exec", "app", "--", "sh", "-c", script).stdout.decode().split())

    within(20, f"{name} leads to {expected}", lambda: answers() == expected)


def test_no_copy_gets_the_alias_or_the_stack(api: Daemon, tmp_path: Path) -> None:
    export = str(tmp_path / "store.tar.gz")
    api.lxc("snapshot", "store", "saved")
    api.lxc("export", "store", export)
    api.lxc("copy", "store", "copied")
    api.lxc("copy", "store/saved", "from-snapshot")
    for _ in range(2):
        api.lxc("copy", "store", "refreshed", "--refresh")
    original = api.get("/1.0/instances/store")["config"]
    api.lxc("delete", "store")
    wait_for(api, "db")

    # The names are free now, and the copies come back before the original does.
    api.lxc("import", export, "imported")
    api.lxc("restore", "copied", "saved")
    restored = api.command("trash", "restore", "store", "undeleted")
    assert b"does not get back its IP addresses, DNS aliases, stack" in restored.stdout + restored.stderr
    for name in ("copied", "from-snapshot", "refreshed", "imported", "undeleted"):
        copy = api.get(f"/1.0/instances/{name}")
        assert not copy.get("stack") and "dns.aliases" not in copy["devices"]["eth0"], name
        assert all(copy["config"][key] != original[key] for key in ("volatile.uuid", "volatile.eth0.hwaddr")), name
    api.lxc("import", export)
    assert api.get("/1.0/instances/store")["stack"] == "shop"
    wait_for(api, "db", "10.77.0.99")


def test_editor_shares_an_alias_only_with_instances_that_it_may_edit(api: Daemon, tmp_path: Path) -> None:
    client = Client.generate(tmp_path / "client")

    def share(*editable: str) -> None:
        urls = (f"/1.0/instances/{name}" for name in editable)
        rights = [{"entity_type": "instance", "url": url, "entitlement": "can_edit"} for url in urls]
        api.patch("/1.0/auth/groups/editors", {"permissions": rights})
        nic = api.get("/1.0/instances/app")["devices"]["eth0"] | {"dns.aliases": "db"}
        client.call(api, "PATCH", "/1.0/instances/app", {"devices": {"eth0": nic}})

    api.lxc("config", "set", "core.https_address", api.address)
    api.post("/1.0/auth/groups", {"name": "editors"})
    api.post("/1.0/auth/identities/tls", {"name": "dev", "certificate": client.pem, "groups": ["editors"]})
    with pytest.raises(ApiError, match='belongs to instance "store"'):
        share("app")
    api.lxc("config", "set", "app", "stack.name=shop")
    with pytest.raises(ApiError, match='sharing the DNS alias "db" needs can_edit'):
        share("app")
    share("app", "store")
    wait_for(api, "db", "10.77.0.88", "10.77.0.99")
    api.delete("/1.0/auth/identities/tls/dev")
    api.delete("/1.0/auth/groups/editors")


def test_restored_alias_is_inactive_and_reported_while_it_is_taken(api: Daemon) -> None:
    def warnings() -> str:
        return api.command("status", check=False).stdout.decode()

    api.lxc("delete", "store")
    api.lxc("config", "device", "set", "app", "eth0", "dns.aliases=db")
    api.command("trash", "restore", "store")
    api.lxc("start", "store")
    wait_for(api, "db", "10.77.0.88")
    within(30, "the status reports the alias", lambda: 'belongs to instance "app"' in " ".join(warnings().split()))
    api.lxc("config", "device", "unset", "app", "eth0", "dns.aliases")
    api.lxc("restart", "--force", "store")
    wait_for(api, "db", "10.77.0.99")
    within(30, "the warning has ended", lambda: "DNS alias" not in warnings())
