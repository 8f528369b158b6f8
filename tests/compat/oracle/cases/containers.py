"""Differential cases for creating, updating, starting and deleting containers."""

from tests.compat.oracle.session import Session, case

CONTAINERS = "/1.0/containers"
MASK_VOLATILE = [("metadata/config/volatile.*", "type"), ("metadata/expanded_config/volatile.*", "type")]


@case("core container_last_used_at")
def create(t: Session) -> None:
    fp = t.image()
    t.GET(CONTAINERS)
    t.POST(
        CONTAINERS,
        {"name": "dt-1", "source": {"type": "image", "alias": "dt"}, "config": {"user.a": "1"}, "description": "text"},
    )
    t.GET(CONTAINERS)
    t.GET(CONTAINERS + "?recursion=1")
    t.GET(CONTAINERS + "/dt-1")
    t.GET(CONTAINERS + "/dt-1/state")
    t.POST(CONTAINERS, {"name": "dt-2", "source": {"type": "image", "fingerprint": fp[:12]}, "profiles": []})
    t.POST(
        CONTAINERS,
        {
            "name": "dt-2",
            "source": {"type": "image", "fingerprint": fp},
            "profiles": [],
            "devices": {"root": {"type": "disk", "path": "/", "pool": "default"}},
        },
    )
    t.GET(CONTAINERS + "/dt-2")
    t.POST(CONTAINERS, {"name": "dt-3", "source": {"type": "none"}})
    t.GET(CONTAINERS + "/dt-3")
    t.POST(
        CONTAINERS,
        {
            "name": "dt-4",
            "source": {"type": "image", "properties": {"os": "Busybox"}},
            "ephemeral": True,
            "architecture": "x86_64",
        },
    )
    t.GET(CONTAINERS + "/dt-4")
    t.POST(CONTAINERS, {"name": "dt-5", "source": {"type": "copy", "source": "dt-1"}, "profiles": ["default"]})
    t.GET(CONTAINERS + "/dt-5")
    t.POST(
        CONTAINERS,
        {
            "name": "dt-6",
            "source": {"type": "copy", "source": "dt-1"},
            "config": {"user.a": "2", "user.b": "3"},
            "profiles": ["default"],
            "ephemeral": True,
        },
    )
    t.GET(CONTAINERS + "/dt-6")
    t.POST(CONTAINERS, {"name": "dt-7", "instance_type": "c1-m2", "source": {"type": "none"}})
    t.POST(
        CONTAINERS,
        {"source": {"type": "none"}},
        wait=True,
        mask=[("op/resources", "keys")],
        opmask=[("op/resources", "keys")],
    )
    for n in ("dt-5", "dt-6"):
        t.DELETE(f"{CONTAINERS}/{n}")
    t.GET(CONTAINERS + "/dt-5")


@case("core")
def create_errors(t: Session) -> None:
    t.container("dt-1")
    src = {"type": "none"}
    for n in ("dt-1", "-dt", "dt-", "1dt", "dt_1", "dt.1", "dt/1", "d" * 64, "dt 1", "dt--1", "DT-X", "é"):
        t.POST(CONTAINERS, {"name": n, "source": src})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "nosuch"}})
    t.POST(CONTAINERS, {"name": "dt-x"})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "image"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "image", "alias": "nosuch"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "image", "fingerprint": "0" * 64}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "image", "properties": {"os": "nosuch"}}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "copy"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "copy", "source": "nosuch"}})
    t.POST(CONTAINERS, {"name": "dt-1", "source": {"type": "copy", "source": "dt-1"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "migration"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": {"type": "migration", "mode": "nosuch"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "profiles": ["nosuch"]})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "profiles": ["default", "default"]})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "profiles": "default"})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "config": {"nosuch.key": "1"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "config": {"limits.memory": "x"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "config": {"security.privileged": "perhaps"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "config": {"raw.lxc": "garbage"}})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "config": ["a"]})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "architecture": "vax"})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "instance_type": "nosuch-type"})
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "devices": {"d": {"type": "nosuch"}}})
    t.POST(
        CONTAINERS,
        {
            "name": "dt-x",
            "source": src,
            "devices": {
                "d": {"type": "disk", "path": "/", "pool": "default"},
                "e": {"type": "disk", "path": "/", "pool": "default"},
            },
        },
    )
    t.POST(
        CONTAINERS,
        {"name": "dt-x", "source": src, "devices": {"root": {"type": "disk", "path": "/", "pool": "nosuch"}}},
    )
    t.POST(CONTAINERS, {"name": "dt-x", "source": src, "profiles": []})
    t.POST(
        CONTAINERS, {"name": "dt-x", "source": src, "devices": {"d": {"type": "disk", "path": "/", "source": "/tmp"}}}
    )
    t.POST(CONTAINERS, raw=b"{", headers={"Content-Type": "application/json"})
    t.POST(CONTAINERS, raw=b"", headers={"Content-Type": "application/json"})
    t.POST(CONTAINERS, {"name": 1, "source": src})
    t.GET(CONTAINERS)


@case("core etag patch")
def update(t: Session) -> None:
    t.quiet("POST", "/1.0/profiles", {"name": "dt-p2", "config": {"user.p": "2"}})
    t.container("dt-1", config={"user.a": "1"})
    r = t.GET(CONTAINERS + "/dt-1")
    m = dict(r.meta or {})
    put = {k: m.get(k) for k in ("architecture", "config", "devices", "ephemeral", "profiles", "description")}
    t.PUT(CONTAINERS + "/dt-1", put, headers={"If-Match": r.etag}, ext="etag")
    t.PUT(
        CONTAINERS + "/dt-1",
        {**put, "config": {**(put["config"] or {}), "user.b": "2"}, "description": "new"},
        headers={"If-Match": r.etag},
        ext="etag",
    )
    t.PUT(CONTAINERS + "/dt-1", put, headers={"If-Match": r.etag}, ext="etag")
    t.GET(CONTAINERS + "/dt-1")
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"user.c": "3"}}, ext="patch")
    t.PATCH(CONTAINERS + "/dt-1", {"devices": {"n": {"type": "none"}}}, ext="patch")
    t.PATCH(CONTAINERS + "/dt-1", {"profiles": ["default", "dt-p2"]}, ext="patch")
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"user.c": ""}}, ext="patch")
    t.PATCH(CONTAINERS + "/dt-1", {"ephemeral": True}, ext="patch")
    t.GET(CONTAINERS + "/dt-1", ext="patch")
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"user.c": "9"}}, headers={"If-Match": "wrong"}, ext="etag")
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"nosuch": "9"}}, ext="patch")
    body: object
    for body in (
        {**put, "config": {"nosuch": "1"}},
        {**put, "config": {"limits.cpu.priority": "11"}},
        {**put, "profiles": ["nosuch"]},
        {**put, "devices": {"d": {"type": "nosuch"}}},
        {**put, "devices": {"d": {"path": "/x"}}},
        {**put, "devices": {"d": {"type": "disk", "path": "/x", "source": "/tmp", "bad": "1"}}},
        {**put, "architecture": "vax"},
        {**put, "config": "x"},
        {**put, "profiles": []},
    ):
        t.PUT(CONTAINERS + "/dt-1", body)
    t.PUT(CONTAINERS + "/dt-1", raw=b"nope", headers={"Content-Type": "application/json"})
    t.GET(CONTAINERS + "/dt-1")
    t.PUT(CONTAINERS + "/dt-1", {"restore": "nosuch"})
    t.PUT(CONTAINERS + "/nosuch", put)
    t.PATCH(CONTAINERS + "/nosuch", {"config": {}})


@case("core container_cpu_time")
def state(t: Session) -> None:
    t.container("dt-1")
    state_url = CONTAINERS + "/dt-1/state"
    t.GET(state_url)
    t.PUT(state_url, {"action": "stop", "timeout": 5})
    t.PUT(state_url, {"action": "freeze", "timeout": 5})
    t.PUT(state_url, {"action": "unfreeze", "timeout": 5})
    t.PUT(state_url, {"action": "restart", "timeout": 5})
    t.PUT(state_url, {"action": "nosuch"})
    t.PUT(state_url, {})
    t.PUT(state_url, {"action": 1})
    t.PUT(state_url, raw=b"{", headers={"Content-Type": "application/json"})
    t.PUT(state_url, {"action": "start", "timeout": 30})
    t.GET(state_url, mask=[("metadata/network/*", "keys")])
    t.GET(CONTAINERS + "/dt-1", mask=MASK_VOLATILE)
    t.PUT(state_url, {"action": "start", "timeout": 30})
    t.DELETE(CONTAINERS + "/dt-1")
    t.POST(CONTAINERS + "/dt-1", {"name": "dt-r"})
    t.PUT(state_url, {"action": "freeze", "timeout": 10})
    t.GET(state_url, mask=[("metadata/network/*", "keys")])
    t.POST(CONTAINERS + "/dt-1/exec", {"command": ["true"], "wait-for-websocket": False})
    t.PUT(state_url, {"action": "freeze", "timeout": 10})
    t.PUT(state_url, {"action": "unfreeze", "timeout": 10})
    t.PUT(state_url, {"action": "unfreeze", "timeout": 10})
    t.PUT(state_url, {"action": "restart", "timeout": 10, "force": True})
    t.GET(CONTAINERS + "/dt-1", mask=MASK_VOLATILE)
    t.PUT(state_url, {"action": "stop", "timeout": 10, "force": False})
    t.GET(state_url)
    t.PUT(state_url, {"action": "start", "timeout": 10})
    t.PUT(state_url, {"action": "stop", "timeout": 0, "force": True})
    t.PUT(state_url, {"action": "start", "stateful": True, "timeout": 10})
    t.PUT(state_url, {"action": "stop", "stateful": True, "timeout": 10})
    t.GET(CONTAINERS + "/nosuch/state")
    t.PUT(CONTAINERS + "/nosuch/state", {"action": "start"})


@case("core")
def ephemeral(t: Session) -> None:
    t.container("dt-e", ephemeral=True, start=True)
    t.PUT(CONTAINERS + "/dt-e/state", {"action": "restart", "timeout": 0, "force": True})
    t.GET(CONTAINERS + "/dt-e", mask=MASK_VOLATILE)
    t.PUT(CONTAINERS + "/dt-e/state", {"action": "stop", "timeout": 0, "force": True})
    import time

    for _ in range(40):
        if t.quiet("GET", CONTAINERS + "/dt-e").status == 404:
            break
        time.sleep(0.1)
    t.GET(CONTAINERS + "/dt-e")


@case("core container_protection_delete")
def rename_delete(t: Session) -> None:
    t.container("dt-1")
    t.container("dt-2")
    t.POST(CONTAINERS + "/dt-1", {"name": "dt-2"})
    t.POST(CONTAINERS + "/dt-1", {"name": "bad name"})
    t.POST(CONTAINERS + "/dt-1", {"name": ""})
    t.POST(CONTAINERS + "/dt-1", {"name": "a/b"})
    t.POST(CONTAINERS + "/nosuch", {"name": "x"})
    t.POST(CONTAINERS + "/dt-1", {"name": "dt-3"})
    t.GET(CONTAINERS + "/dt-1")
    t.GET(CONTAINERS + "/dt-3")
    t.GET("/1.0/storage-pools/default/volumes/container")
    t.PATCH(CONTAINERS + "/dt-3", {"config": {"security.protection.delete": "true"}}, ext="container_protection_delete")
    t.DELETE(CONTAINERS + "/dt-3", ext="container_protection_delete")
    t.PATCH(
        CONTAINERS + "/dt-3", {"config": {"security.protection.delete": "false"}}, ext="container_protection_delete"
    )
    t.DELETE(CONTAINERS + "/dt-3", ext="container_protection_delete")
    t.DELETE(CONTAINERS + "/nosuch")
    t.GET("/1.0/storage-pools/default/volumes/container")


@case("core id_map restrict_devlxd kernel_limits container_syscall_filtering")
def inside(t: Session) -> None:
    t.quiet(
        "POST", "/1.0/profiles", {"name": "dt-env", "config": {"environment.A": "profile", "environment.B": "profile"}}
    )
    t.container(
        "dt-1",
        profiles=["default", "dt-env"],
        start=True,
        config={"environment.A": "container", "limits.kernel.nofile": "3000:4000", "limits.processes": "500"},
    )
    t.exec("dt-1", ["sh", "-c", "env | sort"])
    t.exec("dt-1", ["sh", "-c", "ulimit -Sn; ulimit -Hn"])
    t.exec("dt-1", ["cat", "/proc/self/uid_map"])
    t.exec("dt-1", ["hostname"])
    t.exec("dt-1", ["cat", "/etc/hostname"])
    t.exec("dt-1", ["sh", "-c", "ls -l /dev/lxd/ | sed 's/ .* / /'"])
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"security.devlxd": "false"}}, ext="restrict_devlxd")
    t.exec("dt-1", ["ls", "/dev/lxd"])
    t.PATCH(
        CONTAINERS + "/dt-1",
        {"devices": {"n": {"type": "unix-char", "path": "/dev/dtnull", "source": "/dev/null", "mode": "0604"}}},
        ext="unix_device_rename",
    )
    t.exec("dt-1", ["stat", "-c", "%a %F", "/dev/dtnull"])
    t.PATCH(CONTAINERS + "/dt-1", {"devices": {"n": {"type": "none"}}})
    t.exec("dt-1", ["stat", "-c", "%a %F", "/dev/dtnull"])
    t.PATCH(
        CONTAINERS + "/dt-1",
        {"devices": {"m": {"type": "disk", "path": "/mnt/host", "source": "/usr/share", "readonly": "true"}}},
    )
    t.exec("dt-1", ["sh", "-c", "ls -d /mnt/host/doc && touch /mnt/host/x"])
    t.PATCH(CONTAINERS + "/dt-1", {"devices": {"q": {"type": "disk", "path": "/mnt/q", "source": "/nosuch"}}})
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"limits.memory": "256MB"}})
    t.PATCH(CONTAINERS + "/dt-1", {"config": {"security.privileged": "true"}})
    t.GET(CONTAINERS + "/dt-1", mask=MASK_VOLATILE)


@case("core")
def local_copy_running(t: Session) -> None:
    t.container("dt-1", start=True, config={"user.a": "1"})
    t.quiet("POST", CONTAINERS + "/dt-1/snapshots", {"name": "s0"})
    t.POST(
        CONTAINERS,
        {"name": "dt-2", "profiles": ["default"], "source": {"type": "copy", "source": "dt-1"}},
        ext="container_stateless_copy",
    )
    t.GET(CONTAINERS + "/dt-2", mask=MASK_VOLATILE)
    t.GET(CONTAINERS + "/dt-2/snapshots")
    t.POST(
        CONTAINERS,
        {"name": "dt-3", "profiles": ["default"], "source": {"type": "copy", "source": "dt-1", "container_only": True}},
        ext="container_only_migration",
    )
    t.GET(CONTAINERS + "/dt-3/snapshots", ext="container_only_migration")
    t.POST(CONTAINERS, {"name": "dt-4", "profiles": ["default"], "source": {"type": "copy", "source": "dt-1/s0"}})
    t.POST(CONTAINERS, {"name": "dt-9", "source": {"type": "copy", "source": "dt-1/s0"}})
    t.GET(CONTAINERS + "/dt-4", mask=MASK_VOLATILE)
    t.quiet("POST", "/1.0/storage-pools", {"name": "dt-pool", "driver": "dir"})
    t.POST(
        CONTAINERS,
        {
            "name": "dt-5",
            "source": {"type": "copy", "source": "dt-1/s0"},
            "devices": {"root": {"type": "disk", "path": "/", "pool": "dt-pool"}},
        },
        ext="container_local_cross_pool_handling",
    )
    t.GET("/1.0/storage-pools/dt-pool/volumes", ext="container_local_cross_pool_handling")


@case("container_push container_only_migration")
def migration(t: Session) -> None:
    t.container("dt-1")
    r = t.POST(CONTAINERS + "/dt-1", {"name": "dt-1", "migration": True}, wait=False, mask=[("wsmeta", "keys")])
    t.DELETE(r.operation_url or "/1.0/operations/x")
    r = t.POST(
        CONTAINERS,
        {
            "name": "dt-m",
            "architecture": "x86_64",
            "profiles": ["default"],
            "source": {"type": "migration", "mode": "push"},
        },
        wait=False,
        mask=[("wsmeta", "keys")],
    )
    t.GET(CONTAINERS + "/dt-m", mask=MASK_VOLATILE)
    t.DELETE(r.operation_url or "/1.0/operations/x")
