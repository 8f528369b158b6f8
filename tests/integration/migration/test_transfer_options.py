"""The options with which current clients create, copy, move and import instances, volumes and images."""

import subprocess
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from tests.clients.run import INCUS_SUITES, incus_client
from tests.harness.daemons import ApiError, Cluster, Daemon, scaled_timeout, within
from tests.harness.projects import SHARED_IMAGES, create, lxc, read_note, temporary_project, write_note
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

VOLUMES = "/1.0/storage-pools/default/volumes/custom"
ROOT = {"type": "disk", "path": "/", "pool": "default"}
UPLOAD = {"Content-Type": "application/octet-stream"}


@pytest.fixture
def api(cluster: Cluster) -> Iterator[Daemon]:
    """The member m1, with the project `a` and the restricted project `b`."""
    restricted = SHARED_IMAGES | {"restricted": "true", "restricted.snapshots": "allow"}
    with temporary_project(cluster[1], "a"), temporary_project(cluster[1], "b", restricted):
        yield cluster[1]


@pytest.fixture(scope="module")
def other_pool(cluster: Cluster) -> str:
    for query in ("?target=m1", "?target=m2", "?target=m3", ""):
        cluster[1].post(f"/1.0/storage-pools{query}", {"name": "other", "driver": "dir"})
    return "other"


def snapshots(api: Daemon, url: str, project: str = "a") -> list[str]:
    return [one["name"].rpartition("/")[2] for one in api.get(f"{url}/snapshots?recursion=1&project={project}")]


@pytest.mark.extension("instance_move_config")
def test_one_move_changes_member_pool_project_and_settings(
    api: Daemon, cluster_fingerprint: str, other_pool: str
) -> None:
    api.post("/1.0/profiles?project=a", {"name": "old"})
    api.post("/1.0/profiles?project=b", {"name": "new", "config": {"environment.PROFILE": "new"}})
    config = {"security.nesting": "true", "environment.KEPT": "kept"}
    create(api, "a", "c1", cluster_fingerprint, "m2", profiles=["default", "old"], config=config)
    move = {
        "migration": True,
        "name": "c2",
        "project": "b",
        "pool": other_pool,
        "Profiles": ["new"],
        "Config": {"security.nesting": "", "environment.ADDED": "added"},
        "Devices": {"scratch": {"type": "disk", "source": "tmpfs:", "path": "/scratch"}},
    }
    before = api.get("/1.0/instances/c1?project=a")
    refusals: list[tuple[str, dict[str, Any], str]] = [
        ("m3", {"Config": None}, "nesting is forbidden"),
        ("m3", {"Config": {"security.guestapi.images": "true"}}, "guestapi.images.*forbidden"),
        ("m3", {"Profiles": ["old"]}, "old"),
        ("m9", {}, "m9"),
        ("", {"migration": False}, "Only a move"),
    ]
    for target, change, error in refusals:
        with pytest.raises(ApiError, match=error):
            api.post(f"/1.0/instances/c1?project=a&target={target}", move | change)
    assert api.get("/1.0/instances/c1?project=a") == before
    api.post("/1.0/instances/c1?project=a&target=m3", move)
    moved = api.get("/1.0/instances/c2?project=b")
    assert (moved["location"], moved["devices"]["root"]["pool"]) == ("m3", other_pool)
    assert api.get("/1.0/profiles/old?project=a")["used_by"] == []
    lxc(api, "b", "start c2")
    assert {"PROFILE=new", "KEPT=kept", "ADDED=added"} <= set(lxc(api, "b", "exec c2 env").split())
    assert " /scratch tmpfs" in lxc(api, "b", "exec c2 cat /proc/mounts")


@pytest.mark.release
@pytest.mark.parametrize("project", ["a", "b"])
def test_failed_last_step_undoes_the_whole_move(api: Daemon, cluster: Cluster, other_pool: str, project: str) -> None:
    owner = cluster[2]
    create(owner, "a", "c1", target="m2", config={"user.kept": "1"})
    owner.post("/1.0/instances/c1/snapshots?project=a", {"name": "s"})
    note = owner.mounted / "storage-pools/default/containers/a_c1/rootfs/note"
    note.write_text("text")
    before = owner.get("/1.0/instances/c1?project=a")
    orphan = cluster[3].mounted / f"storage-pools/{other_pool}/containers/{project}_c2"
    orphan.mkdir(parents=True)
    move = {"migration": True, "name": "c2", "project": project, "pool": other_pool, "profiles": []}
    with pytest.raises(
        ApiError, match='orphaned.*was undone: instance "c1" is in project "a" and pool "default" on m2$'
    ):
        api.post("/1.0/instances/c1?project=a&target=m3", move | {"config": {"user.kept": "", "user.added": "1"}})
    orphan.rmdir()
    assert owner.get("/1.0/instances/c1?project=a") == before
    assert (note.read_text(), snapshots(owner, "/1.0/instances/c1")) == ("text", ["s"])


@pytest.mark.release
def test_overridden_root_disk_chooses_the_pool(api: Daemon, other_pool: str) -> None:
    create(api, "a", "c1", target="m2")
    move = {"migration": True, "profiles": [], "devices": {"root": ROOT | {"pool": other_pool}}}
    api.post("/1.0/instances/c1?project=a&target=m2", move)
    assert api.get("/1.0/instances/c1?project=a")["profiles"] == []
    assert api.get(f"/1.0/storage-pools/{other_pool}/volumes/container/c1?project=a")["location"] == "m2"


@pytest.mark.release
def test_starting_all_instances_resumes_frozen_ones(api: Daemon, cluster_fingerprint: str) -> None:
    create(api, "a", "c1", cluster_fingerprint, "m2", start=True)
    lxc(api, "a", "pause c1")
    within(10, "c1 is frozen", lambda: api.get("/1.0/instances/c1?project=a")["status"] == "Frozen")
    lxc(api, "a", "start --all")
    within(10, "c1 runs", lambda: api.get("/1.0/instances/c1?project=a")["status"] == "Running")


@pytest.mark.extension("import_instance_devices")
def test_import_overrides_device_keys(api: Daemon, tmp_path: Path) -> None:
    create(api, "a", "c1", devices={"root": ROOT | {"user.old": "1"}})
    lxc(api, "a", f"export c1 {tmp_path}/c1.tar.gz")

    def restore(**devices: dict[str, str]) -> None:
        header = {"X-LXD-devices": urlencode({name: urlencode(keys) for name, keys in devices.items()})}
        api.call("POST", "/1.0/instances?project=b&target=m2", (tmp_path / "c1.tar.gz").read_bytes(), UPLOAD | header)

    with pytest.raises(ApiError, match='Cannot override device "eth9"'):
        restore(eth9={"mtu": "1400"})
    with pytest.raises(ApiError, match="forbidden"):
        restore(host={"type": "disk", "source": "/", "path": "/host"})
    with pytest.raises(ApiError, match="nosuch"):
        restore(root={"nosuch": "1"})
    restore(eth0={"mtu": "1400"}, root={"user.old": "", "user.new": "a&b=c"})
    nic = api.get("/1.0/profiles/default?project=b")["devices"]["eth0"] | {"mtu": "1400"}
    assert api.get("/1.0/instances/c1?project=b")["devices"] == {"eth0": nic, "root": ROOT | {"user.new": "a&b=c"}}


@pytest.mark.extension("disk_initial_volume_configuration")
def test_initial_keys_configure_only_a_new_root_volume(api: Daemon) -> None:
    create(api, "b", "c1", target="m2", devices={"root": ROOT | {"initial.user.tier": "gold"}})
    api.patch("/1.0/instances/c1?project=b", {"devices": {"root": ROOT | {"initial.user.tier": "tin"}}})
    lxc(api, "b", "copy c1 c2")
    for name in ("c1", "c2"):
        assert lxc(api, "b", f"storage volume get default container/{name} user.tier") == "gold\n"
    with pytest.raises(ApiError, match="cannot be used with dir"):
        create(api, "b", "c3", devices={"root": ROOT | {"initial.block.filesystem": "xfs"}})
    with pytest.raises(ApiError, match=r"initial\.user\.x"):
        create(api, "b", "c3", devices={"d": {"type": "disk", "source": "tmpfs:", "path": "/d", "initial.user.x": "1"}})


@pytest.mark.extension("storage_volumes_created_at")
def test_volumes_have_their_creation_dates(api: Daemon) -> None:
    started = time.time()
    api.post(f"{VOLUMES}?project=a&target=m2", {"name": "v"})
    api.post(f"{VOLUMES}/v/snapshots?project=a", {"name": "s"})
    api.post(f"{VOLUMES}?project=a&target=m2", {"name": "w", "source": {"type": "copy", "name": "v"}})
    create(api, "a", "c1")
    listed = api.get("/1.0/storage-volumes?recursion=1&project=a")
    dates = {one["name"]: datetime.fromisoformat(one["created_at"]).timestamp() for one in listed}
    assert started < dates["v"] < dates["v/s"] < dates["w"] < dates["c1"] < time.time()


@pytest.mark.extension("cluster_internal_custom_volume_copy")
def test_one_request_copies_or_moves_a_volume_between_members(api: Daemon, cluster: Cluster) -> None:
    def note(member: int, name: str) -> Path:
        return cluster[member].mounted / f"storage-pools/default/custom/{name}/note"

    for member in (2, 3):
        api.post(f"{VOLUMES}?project=a&target=m{member}", {"name": "v", "config": {"user.from": f"m{member}"}})
    note(2, "a_v").write_text("old")
    api.post(f"{VOLUMES}/v/snapshots?project=a&target=m2", {"name": "s"})
    note(2, "a_v").write_text("newer")
    with pytest.raises(ApiError, match=r"source\.location"):
        api.post(f"{VOLUMES}?project=a", {"name": "w", "source": {"type": "copy", "name": "v"}})
    for name, origin in (("old", "v/s"), ("newer", "v")):
        source = {"type": "copy", "name": origin, "project": "a", "location": "m2"}
        api.post(f"{VOLUMES}?project=b&target=m3", {"name": name, "source": source})
        assert note(3, f"b_{name}").read_text() == name
    before = api.get(f"{VOLUMES}/newer?project=b")
    assert before["config"]["user.from"] == "m2"
    move = {"name": "newer", "source": {"location": "m3"}}
    api.post("/1.0/profiles?project=b", {"name": "p", "devices": {"d": ROOT | {"source": "newer", "path": "/d"}}})
    with pytest.raises(ApiError, match="still in use"):
        api.post(f"{VOLUMES}/newer?project=b&target=m2", move)
    api.delete("/1.0/profiles/p?project=b")
    api.post(f"{VOLUMES}/newer?project=b&target=m2", move)
    assert api.get(f"{VOLUMES}/newer?project=b") == before | {"location": "m2"}
    assert note(2, "b_newer").read_text() == "newer"
    assert snapshots(api, f"{VOLUMES}/newer", "b") == ["s"]
    # The name is free once the old member has deleted the data and the record.
    within(20, "the original is gone", lambda: not api.post(f"{VOLUMES}?project=b&target=m3", {"name": "newer"}))
    assert not note(3, "b_newer").exists()


@pytest.mark.extension("custom_volume_refresh_exclude_older_snapshots")
@pytest.mark.parametrize("target", ["m2", "m3"])
@pytest.mark.parametrize("url", [VOLUMES, "/1.0/instances"], ids=["volume", "instance"])
@pytest.mark.ci_cases("volume-m2", "instance-m3")
def test_refresh_can_leave_out_older_snapshots(api: Daemon, url: str, target: str) -> None:
    def refresh(exclude: bool) -> list[str]:
        source = {"type": "copy", "name": "x", "source": "x", "refresh": True, "refresh_exclude_older": exclude}
        api.post(f"{url}?project=a&target={target}", {"name": "y", "source": source})
        within(20, "the source has finished", lambda: not api.get("/1.0/operations?project=a").get("running"))
        return snapshots(api, f"{url}/y")

    api.post(f"{url}?project=a&target=m2", {"name": "x", "source": {"type": "" if url == VOLUMES else "none"}})
    for name in ("s1", "s2"):
        api.post(f"{url}/x/snapshots?project=a", {"name": name})
    assert sorted(refresh(True)) == ["s1", "s2"]
    api.delete(f"{url}/y/snapshots/s1?project=a")
    api.post(f"{url}/x/snapshots?project=a", {"name": "s3"})
    assert sorted(refresh(True)) == ["s2", "s3"]
    assert sorted(refresh(False)) == ["s1", "s2", "s3"]


@pytest.mark.extension("image_copy_profile")
@pytest.mark.parametrize("mode", ["pull", "relay"])
def test_copied_image_gets_profiles(cluster: Cluster, cluster_fingerprint: str, image: bytes, mode: str) -> None:
    api = cluster[1]
    api.patch(f"/1.0/images/{cluster_fingerprint}", {"public": True})
    source = {
        "type": "image",
        "server": f"https://{api.address}",
        "certificate": api.get("/1.0")["environment"]["certificate"],
        "fingerprint": cluster_fingerprint,
    }

    def copy(profile: str) -> None:
        if mode == "pull":
            api.post("/1.0/images?project=own", {"source": source, "profiles": ["default", profile]})
        else:
            header = {"X-Incus-profiles": f"profile=default&profile={profile}"}
            api.call("POST", "/1.0/images?project=own", image, UPLOAD | header)

    with temporary_project(api, "own", {}):
        api.post("/1.0/profiles?project=own", {"name": "web"})
        with pytest.raises(ApiError, match="'nosuch' doesn't exist"):
            copy("nosuch")
        with pytest.raises(ApiError, match="cannot choose its profiles"):
            api.post("/1.0/images?project=own", {"source": {"mode": "push"}, "profiles": ["web"]})
        assert api.get("/1.0/images?project=own") == []
        copy("web")
        create(cluster[2], "own", "c1", cluster_fingerprint)
        assert api.get("/1.0/instances/c1?project=own")["profiles"] == ["default", "web"]


@pytest.mark.release
def test_incus_client(api: Daemon, cluster_fingerprint: str, other_pool: str, tmp_path: Path) -> None:
    def incus(command: str) -> None:
        environment = {"PATH": "/usr/bin", "HOME": str(tmp_path), "INCUS_SOCKET": str(api.socket)}
        argv = [*host_of(api).enter, str(incus_client(INCUS_SUITES[-1])), "--project=a", *command.split()]
        subprocess.run(argv, env=environment, input=b"", check=True, timeout=scaled_timeout(120))

    incus(f"create {cluster_fingerprint} c1 --target m2 -d root,initial.user.tier=gold -c security.guestapi=false")
    write_note(api, "a", "c1", "text")
    incus("snapshot create c1 s1")
    incus(f"move c1 --target m3 --target-project b -s {other_pool} --no-profiles -c user.a=1 -d root,size=1GiB")
    moved = api.get("/1.0/instances/c1?project=b")
    assert (moved["location"], moved["profiles"], moved["config"]["user.a"]) == ("m3", [], "1")
    assert (read_note(api, "b", "c1"), snapshots(api, "/1.0/instances/c1", "b")) == ("text", ["s1"])
    incus("storage volume create default v --target m2")
    incus("storage volume copy default/v default/w --destination-target m3")
    incus("storage volume copy default/v default/w --destination-target m3 --refresh --refresh-exclude-older")
    incus("storage volume move default/w default/w --target m3 --destination-target m1")
    assert api.get(f"{VOLUMES}/w?project=a")["location"] == "m1"
    with temporary_project(api, "own", {}):
        api.post("/1.0/profiles?project=own", {"name": "web"})
        incus(f"image copy {cluster_fingerprint} local: --target-project own --profile web")
        assert api.get(f"/1.0/images/{cluster_fingerprint}?project=own")["profiles"] == ["web"]
