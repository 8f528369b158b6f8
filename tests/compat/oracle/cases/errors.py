"""Differential cases for the texts of common errors, which clients compare."""

from tests.compat.oracle.session import Session, case

INSTANCES = "/1.0/instances"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
EMPTY = {"source": {"type": "none"}}
BRIDGE = {"ipv4.address": "10.91.0.1/24", "ipv6.address": "none"}


@case("core")
def missing_objects(t: Session) -> None:
    t.quiet("POST", INSTANCES, {"name": "dt", **EMPTY})
    t.quiet("POST", VOLUMES, {"name": "dt"})
    collections = """
        instances instances/dt/snapshots instances/dt/backups profiles projects images images/aliases networks
        network-acls storage-pools storage-pools/default/volumes/custom storage-pools/nosuch/volumes/custom
        storage-pools/default/volumes/custom/dt/snapshots storage-pools/default/volumes/custom/dt/backups certificates
        operations warnings
    """
    for collection in collections.split():
        t.GET(f"/1.0/{collection}/nosuch")
        t.DELETE(f"/1.0/{collection}/nosuch")
    t.GET(f"{INSTANCES}/nosuch/state")
    t.PUT(f"{INSTANCES}/nosuch/state", {"action": "start"})
    t.POST(f"{INSTANCES}/nosuch/exec", {"command": ["true"]})
    t.POST(f"{INSTANCES}/nosuch/snapshots", {"name": "s"})
    t.POST(f"{INSTANCES}/nosuch", {"name": "other"})
    t.GET("/1.0/nosuch")


@case("core")
def instance_creation(t: Session) -> None:
    t.quiet("POST", INSTANCES, {"name": "dt", **EMPTY})
    t.quiet("POST", INSTANCES, {"name": "dt2", **EMPTY})
    for name in ("dt", "a_b", "-a", "a-", "1a", "12", "a" * 64, "a/b"):
        t.POST(INSTANCES, {"name": name, **EMPTY})
    for name in ("dt2", "a_b"):
        t.POST(f"{INSTANCES}/dt", {"name": name})
    requests: tuple[dict[str, object], ...] = (
        {"source": {"type": "nosuch"}},
        {"source": {"type": "image"}},
        {"source": {"type": "image", "alias": "nosuch"}},
        {"source": {"type": "image", "fingerprint": "abcdef"}},
        {"source": {"type": "copy"}},
        {"source": {"type": "copy", "source": "nosuch"}},
        {"name": "dt", "source": {"type": "image", "alias": "dt"}},
        {"name": "dt", "source": {"type": "copy", "source": "dt2"}},
        {"profiles": ["nosuch"]},
        {"profiles": ["default", "default"]},
        {"profiles": []},
        {"architecture": "nosuch"},
        {"config": {"nosuch": "1"}},
        {"config": {"limits.memory": "x"}},
        {"devices": {"d": {"type": "nosuch"}}},
        {"devices": {"root": {"type": "disk", "path": "/", "pool": "nosuch"}}},
    )
    for fields in requests:
        t.POST(INSTANCES, {"name": "new", **EMPTY, **fields})
    t.POST(f"{INSTANCES}?project=nosuch", {"name": "new", **EMPTY})


@case("core")
def instance_states(t: Session) -> None:
    url = f"{INSTANCES}/dt"
    t.container("dt")
    for action in ("stop", "restart", "freeze", "unfreeze", "nosuch"):
        t.PUT(f"{url}/state", {"action": action, "timeout": 5})
    t.PUT(f"{url}/state", {"action": "stop", "force": True})
    t.POST(f"{url}/exec", {"command": ["true"]})
    t.POST(f"{url}/console", {})
    t.POST(f"{url}/snapshots", {"name": "s", "stateful": True})
    t.quiet("PATCH", url, {"config": {"security.protection.delete": "true"}})
    t.DELETE(url)
    t.quiet("PATCH", url, {"config": {"security.protection.delete": "false"}})
    t.quiet("PUT", f"{url}/state", {"action": "start"})
    for action in ("start", "unfreeze"):
        t.PUT(f"{url}/state", {"action": action})
    t.DELETE(url)
    t.POST(url, {"name": "other"})
    t.POST("/1.0/images", {"source": {"type": "container", "name": "dt"}})
    t.GET(f"{url}/files?path=/nosuch")
    t.DELETE(f"{url}/files?path=/nosuch")
    t.POST(f"{url}/files?path=/nosuch/file", raw=b"")
    t.GET(f"{url}/files")
    t.quiet("PUT", f"{url}/state", {"action": "freeze"})
    t.PUT(f"{url}/state", {"action": "freeze"})
    t.POST(f"{url}/exec", {"command": ["true"]})


@case("core")
def instance_configuration(t: Session) -> None:
    t.quiet("POST", INSTANCES, {"name": "dt", **EMPTY})
    t.quiet("POST", "/1.0/profiles", {"name": "dt"})
    for url in (f"{INSTANCES}/dt", "/1.0/profiles/dt"):
        for key in """
            nosuch limits.memory limits.cpu limits.processes security.nesting limits.memory.enforce snapshots.expiry
            security.idmap.size
        """.split():
            t.PATCH(url, {"config": {key: "x"}})
        t.PATCH(url, {"config": {"limits.cpu.priority": "11"}})
        for device in (
            {"path": "/mnt"},
            {"type": "nosuch"},
            {"type": "disk", "path": "/mnt"},
            {"type": "disk", "path": "/mnt", "source": "/tmp", "nosuch": "1"},
            {"type": "disk", "path": "/mnt", "source": "/tmp", "readonly": "x"},
            {"type": "disk", "path": "/mnt", "source": "/tmp", "size": "1GB"},
            {"type": "disk", "path": "/mnt", "source": "v", "pool": "nosuch"},
            {"type": "disk", "path": "/"},
            {"type": "nic"},
            {"type": "nic", "nictype": "nosuch"},
            {"type": "nic", "nictype": "bridged"},
            {"type": "nic", "nictype": "p2p", "hwaddr": "x"},
            {"type": "nic", "nictype": "p2p", "ipv4.routes": "x"},
            {"type": "unix-char"},
        ):
            t.PATCH(url, {"devices": {"d": device}})
    for device in (
        {"type": "nic", "network": "nosuch"},
        {"type": "disk", "path": "/mnt", "source": "/nosuch"},
        {"type": "disk", "path": "/mnt", "source": "nosuch", "pool": "default"},
    ):
        t.PATCH(f"{INSTANCES}/dt", {"devices": {"d": device}})
    t.PATCH(f"{INSTANCES}/dt", {"profiles": ["nosuch"]})
    t.PATCH(f"{INSTANCES}/dt", {}, headers={"If-Match": "0" * 64})
    t.PATCH("/1.0/profiles/dt", {"config": {"volatile.base_image": "x"}})


@case("container_backup storage_api_volume_snapshots custom_volume_backup")
def snapshots_and_backups(t: Session) -> None:
    t.quiet("POST", INSTANCES, {"name": "dt", **EMPTY})
    t.quiet("POST", VOLUMES, {"name": "dt"})
    for parent in (f"{INSTANCES}/dt", f"{VOLUMES}/dt"):
        for url in (f"{parent}/snapshots", f"{parent}/backups"):
            t.quiet("POST", url, {"name": "a"})
            t.POST(url, {"name": "a"})
            t.POST(url, {"name": "a/b"})
            t.POST(f"{url}/a", {"name": "a/b"})
        t.quiet("POST", f"{parent}/snapshots", {"name": "b"})
        t.POST(f"{parent}/snapshots/a", {"name": "b"})
        t.PUT(parent, {"restore": "nosuch"})


@case("projects")
def profiles_and_projects(t: Session) -> None:
    for url in ("/1.0/profiles", "/1.0/projects"):
        t.quiet("POST", url, {"name": "dt"})
        for name in ("dt", "", "a/b", ".."):
            t.POST(url, {"name": name})
        t.POST(url, {"name": "new", "config": {"nosuch": "1"}})
        t.POST(f"{url}/dt", {"name": "default"})
        t.POST(f"{url}/default", {"name": "other"})
        t.DELETE(f"{url}/default")
    t.quiet("POST", INSTANCES, {"name": "dt", "profiles": ["default", "dt"], **EMPTY})
    t.DELETE("/1.0/profiles/dt")
    for name in ("a b", "a_b", "a'b", "*"):
        t.POST("/1.0/projects", {"name": name})
    t.PATCH("/1.0/projects/dt", {"config": {"limits.containers": "x"}})
    t.PATCH("/1.0/projects/default", {"config": {"features.images": "false"}})
    t.quiet("POST", "/1.0/profiles?project=dt", {"name": "other"})
    t.DELETE("/1.0/projects/dt")
    t.POST("/1.0/projects/dt", {"name": "other"})
    t.PATCH(
        "/1.0/projects/dt", {"config": t.quiet("GET", "/1.0/projects/dt").meta["config"] | {"features.images": "false"}}
    )
    t.quiet("DELETE", "/1.0/profiles/other?project=dt")


@case("core")
def images_and_server(t: Session) -> None:
    fingerprint = t.image()
    t.POST("/1.0/images", raw=t.images.files["busybox"], headers={"Content-Type": "application/octet-stream"})
    for name, target in (("dt", fingerprint), ("new", "abcdef"), ("", "")):
        t.POST("/1.0/images/aliases", {"name": name, "target": target})
    t.POST("/1.0/images/aliases/dt", {"name": "dt"})
    for key in ("nosuch", "images.auto_update_cached", "images.remote_cache_expiry", "images.compression_algorithm"):
        t.PATCH("/1.0", {"config": {key: "nosuch"}})
    t.POST("/1.0/cluster/members", {"server_name": "other"})
    t.POST("/1.0/cluster/groups", {"name": "dt"})


@case("storage")
def storage(t: Session) -> None:
    pools = "/1.0/storage-pools"
    for fields in (
        {"name": "default"},
        {"name": ""},
        {"name": "a/b"},
        {"driver": ""},
        {"driver": "nosuch"},
        {"config": {"nosuch": "1"}},
        {"config": {"zfs.export": "true"}},
        {"config": {"rsync.compression": "x"}},
    ):
        t.POST(pools, {"name": "new", "driver": "dir", **fields})
    t.PATCH(f"{pools}/default", {"config": {"nosuch": "1"}})
    t.DELETE(f"{pools}/default")
    t.quiet("POST", VOLUMES, {"name": "dt"})
    t.quiet("POST", VOLUMES, {"name": "dt2"})
    for name in ("dt", "", "a/b"):
        t.POST(VOLUMES, {"name": name})
        t.POST(f"{VOLUMES}/dt2", {"name": name})
    for config in ({"nosuch": "1"}, {"size": "x"}, {"zfs.use_refquota": "true"}):
        t.POST(VOLUMES, {"name": "new", "config": config})
        t.PATCH(f"{VOLUMES}/dt", {"config": config})
    t.GET(f"{pools}/default/volumes/nosuch/dt")
    disk = {"type": "disk", "path": "/mnt", "pool": "default", "source": "dt"}
    t.quiet("POST", INSTANCES, {"name": "dt", "devices": {"d": disk}, **EMPTY})
    t.DELETE(f"{VOLUMES}/dt")
    t.DELETE(f"{pools}/default/volumes/container/dt")


@case("network network_acl network_forward")
def networks(t: Session) -> None:
    url = "/1.0/networks/dt0"
    t.quiet("POST", "/1.0/network-acls", {"name": "dt"})
    t.quiet("POST", "/1.0/networks", {"name": "dt0", "config": BRIDGE | {"security.acls": "dt"}})
    for name in ("dt0", "", "a", "a" * 16, "a b"):
        t.POST("/1.0/networks", {"name": name})
    t.POST("/1.0/networks", {"name": "dt1", "type": "nosuch"})
    t.POST("/1.0/networks", {"name": "dt1", "config": {"nosuch": "1"}})
    for key in "nosuch ipv4.address ipv4.nat ipv4.routes ipv4.dhcp.ranges dns.mode bridge.mtu security.acls".split():
        t.PATCH(url, {"config": {key: "x"}})
    t.PATCH(url, {"config": {"ipv4.address": "10.91.0.0/24"}})
    t.quiet("POST", INSTANCES, {"name": "dt", "devices": {"eth0": {"type": "nic", "network": "dt0"}}, **EMPTY})
    t.PATCH(f"{INSTANCES}/dt", {"devices": {"eth0": {"type": "nic", "network": "dt0", "ipv4.address": "10.1.1.1"}}})
    t.DELETE(url)
    t.POST(url, {"name": "dt1"})
    t.DELETE("/1.0/networks/lo")
    for name in ("dt", "", "a_b"):
        t.POST("/1.0/network-acls", {"name": name})
    t.DELETE("/1.0/network-acls/dt")
    t.POST("/1.0/network-acls/dt", {"name": "other"})
    t.quiet("POST", f"{url}/forwards", {"listen_address": "192.0.2.1"})
    t.POST(f"{url}/forwards", {"listen_address": "192.0.2.1"})
    t.GET(f"{url}/forwards/192.0.2.2")
