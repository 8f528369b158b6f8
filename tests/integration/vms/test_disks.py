"""Images, imports and sizes of the disks of virtual machines."""

import hashlib
import json
import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness import offsite, vms
from tests.harness.daemons import ApiError, Daemon
from tests.harness.fakes import https_server
from tests.harness.fakes.simplestreams import SimplestreamsRemote, item
from tests.harness.pool_recovery import adopt
from tests.harness.pools import temporary_pool
from tests.harness.programs import lxd_features, patched_daemon
from tests.harness.projects import temporary_project
from tests.harness.servers import host_of, pair
from tests.harness.vm_disks import (
    METADATA,
    MIB,
    check_disk,
    converted,
    qemu_img,
    raw_disk,
    root_image,
    tarball,
    unified_image,
    write_at,
)
from tests.harness.vms import configure_host

__all__ = ["pair"]
pytestmark = pytest.mark.slow

VM = "virtual-machine"
VOLUMES = "/1.0/storage-pools/default/volumes"
DEFAULT_SIZE = 10 << 30


@pytest.fixture
def api(pair: tuple[Daemon, Daemon]) -> Iterator[Daemon]:
    """The first of two servers, which has the container image `bb`."""
    for server in pair:
        configure_host(server)
    yield pair[0]
    for server in pair:
        for url in server.get("/1.0/instances"):
            server.delete(url)
        for url in server.get("/1.0/images"):
            if server.get(url)["type"] == VM:
                server.delete(url)
        assert not list(server.directory.glob("*/.i*-*")), "temporary files remain"


@pytest.fixture
def raw(tmp_path: Path) -> Path:
    return raw_disk(tmp_path / "disk")


def lxc(server: Daemon, command: str) -> None:
    server.lxc(*command.split())


def refusal(server: Daemon, command: str) -> str:
    done = server.lxc(*command.split(), check=False)
    assert done.returncode
    return done.stderr.decode()


def import_image(server: Daemon, qcow2: Path, *, split: bool = False) -> None:
    """Import a disk as the public image `blank`."""
    first = qcow2.with_name("image.tar.gz")
    first.write_bytes(tarball({"metadata.yaml": METADATA}) if split else unified_image(qcow2))
    lxc(server, f"image import {first} {qcow2 if split else ''} --alias blank --public")


@pytest.mark.parametrize("split", [False, True], ids=["unified", "split"])
def test_image_creates_sparse_disks_here_and_on_another_server(
    api: Daemon, pair: tuple[Daemon, Daemon], raw: Path, split: bool
) -> None:
    import_image(api, converted(raw, "qcow2", "-c"), split=split)
    assert api.get("/1.0/images/aliases/blank")["type"] == VM
    lxc(api, "init blank v --vm")
    lxc(api, "init this:blank other:v --vm")
    for server in pair:
        check_disk(root_image(server, "v"), raw, DEFAULT_SIZE)
    lxc(api, f"image export blank {raw.parent}")


def test_virtual_machine_is_not_called_a_container(api: Daemon) -> None:
    for name, options in (("v", "--vm"), ("c", "")):
        lxc(api, f"init --empty {name} {options} -c security.protection.delete=true")
    errors = [refusal(api, "delete v"), refusal(api, "pause v"), refusal(api, "delete c")]
    lxc(api, "snapshot v s")
    with pytest.raises(ApiError, match="A new name for the instance must be provided"):
        api.post("/1.0/instances/v/snapshots/s", {"migration": True})
    history = api.command("history", "--format=json").stdout.decode()
    for name in "vc":
        lxc(api, f"config unset {name} security.protection.delete")
    assert "Instance is protected" in errors[0]
    assert "The instance isn't running" in errors[1]
    assert "Container is protected" in errors[2]  # LXD's text.
    assert "create instance v" in history


def test_instance_types_are_kept_apart(api: Daemon, raw: Path) -> None:
    import_image(api, converted(raw))
    lxc(api, "init --empty --vm v")
    lxc(api, "init bb c")
    assert api.get("/1.0/virtual-machines") == ["/1.0/virtual-machines/v"]
    assert api.get("/1.0/containers") == ["/1.0/containers/c"]
    assert api.get(f"{VOLUMES}/{VM}") == [f"{VOLUMES}/{VM}/v"]
    assert api.get(f"{VOLUMES}/{VM}/v")["content_type"] == "block"
    assert api.request("GET", f"{VOLUMES}/container/v")[0] == 404
    for path, alias in (("containers", "blank"), ("virtual-machines", "bb"), ("instances/c/rebuild", "blank")):
        with pytest.raises(ApiError, match="doesn't match instance type"):
            api.post(f"/1.0/{path}", {"name": "wrong", "source": {"type": "image", "alias": alias}})
    assert "from a source of type" in refusal(api, "copy c v --refresh")
    api.post("/1.0/instances/v/rebuild", {"source": {"type": "image", "alias": "blank"}})
    check_disk(root_image(api, "v"), raw, DEFAULT_SIZE)
    api.post("/1.0/instances/v/rebuild", {"source": {"type": "none"}})
    assert root_image(api, "v").stat().st_blocks == 0


def test_root_disk_grows_but_never_shrinks(api: Daemon, raw: Path) -> None:
    import_image(api, converted(raw))
    assert "exceeds specified volume size" in refusal(api, "init blank v --vm -d root,size=8MiB")
    lxc(api, "init blank v --vm -d root,size=20MiB")
    lxc(api, "snapshot v small")
    lxc(api, "config device set v root size=40MiB")
    for command in ("set v root size=30MiB", "unset v root size"):
        assert "cannot be shrunk" in refusal(api, f"config device {command}")
    assert api.get("/1.0/instances/v")["devices"]["root"]["size"] == "40MiB"
    check_disk(root_image(api, "v"), raw, 40 * MIB)
    assert "at most 64TiB" in refusal(api, "config device set v root size=65TiB")
    lxc(api, "restore v small")
    check_disk(root_image(api, "v"), raw, 20 * MIB)


@pytest.mark.release
def test_holes_of_a_huge_disk_are_never_read(api: Daemon, pair: tuple[Daemon, Daemon], tmp_path: Path) -> None:
    huge = raw_disk(tmp_path / "huge", 1 << 40)
    import_image(api, converted(huge))
    for command in (
        "init blank v --vm",
        "snapshot v old",
        f"export v {tmp_path}/backup",
        f"import {tmp_path}/backup w",
        "restore w old",
        "copy v w --refresh",
        "copy this:w other:w",
        "publish other:w other: --alias again --compression squashfs",
        "init other:again other:x",
    ):
        lxc(api, command)
    check_disk(root_image(pair[1], "x"), huge)
    with tarfile.open(tmp_path / "backup") as backup:
        assert {f"backup/{VM}.img", f"backup/{VM}-snapshots/old.img", f"backup/{VM}/backup.yaml"} < {*backup.getnames()}


@pytest.mark.release
@pytest.mark.parametrize("kind", ["raw", "qcow2", "vmdk", "vmdk -o subformat=streamOptimized"])
def test_disk_image_is_imported_as_a_virtual_machine(api: Daemon, raw: Path, kind: str) -> None:
    lxc(api, f"import {converted(raw, *kind.split())} v --storage default")
    assert api.get("/1.0/instances/v")["type"] == VM
    check_disk(root_image(api, "v"), raw)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("qcow2 -u -F raw -b /usr/bin/tar EVIL 1M", "backing file"),
        ("qcow2 -o data_file=EVIL.data EVIL 1M", "external data file"),
        ("qcow2 EVIL 100T", "must not be empty or exceed"),
        ("vmdk -o subformat=monolithicFlat EVIL 1M", "extents in other files"),
        ("vmdk -F vmdk -b disk.vmdk EVIL", "backing file"),
    ],
)
def test_dangerous_disk_image_is_refused(api: Daemon, raw: Path, options: str, error: str) -> None:
    evil = converted(raw, "vmdk").with_name("evil")
    qemu_img("create", "-f", *options.replace("EVIL", str(evil)).split())
    assert error in refusal(api, f"import {evil} v")
    with pytest.raises(ApiError, match=error if "qcow2" in options else "not in qcow2 format"):
        api.call("POST", "/1.0/images", unified_image(evil))


@pytest.mark.release
def test_truncated_disk_image_is_refused(api: Daemon, raw: Path) -> None:
    qcow2 = converted(raw)
    qcow2.write_bytes(qcow2.read_bytes()[:MIB])
    assert "qemu-img check" in refusal(api, f"import {qcow2} v")
    assert not root_image(api, "v").parent.exists()


@pytest.mark.release
def test_backup_in_lxd_format_loses_its_special_files(api: Daemon, raw: Path) -> None:
    victim = raw.with_name("victim")
    victim.write_text("host")
    link = (tarfile.SYMTYPE, str(victim))
    files: dict[str, bytes | tuple[bytes, str]] = {
        "backup/index.yaml": json.dumps({"name": "v", "pool": "default", "type": VM}).encode(),
        f"backup/{VM}/backup.yaml": json.dumps({"container": {"type": VM, "profiles": ["default"]}}).encode(),
        f"backup/{VM}/OVMF_VARS.fd": b"variables",
        f"backup/{VM}/qemu.nvram": (tarfile.SYMTYPE, "OVMF_VARS.fd"),
        f"backup/{VM}/root.img": link,
        f"backup/{VM}/tpm.tpm": link,
        f"backup/{VM}/metadata.yaml": (tarfile.BLKTYPE, ""),
        f"backup/{VM}/state": b"memory",
    }
    backup = raw.with_name("backup")
    backup.write_bytes(tarball(files | {f"backup/{VM}.img": link}))
    assert "not a regular file" in refusal(api, f"import {backup}")
    backup.write_bytes(tarball(files | {f"backup/{VM}.img": raw.read_bytes()}))
    lxc(api, f"import {backup}")
    disk = root_image(api, "v")
    check_disk(disk, raw)
    assert {path.name for path in disk.parent.glob("[!.b]*")} == {"root.img", "qemu.nvram"}
    assert disk.with_name("qemu.nvram").read_text() == "variables"
    assert victim.read_text() == "host"


@pytest.mark.release
def test_orphaned_disk_is_adopted_as_a_virtual_machine(api: Daemon, raw: Path) -> None:
    disk = root_image(api, "lost")
    disk.parent.mkdir(parents=True)
    shutil.copy(raw, disk)
    adopt(api)
    assert api.get(f"{VOLUMES}/{VM}/lost")["config"]["size"] == str(raw.stat().st_size)


@pytest.mark.extension("disk_state_quota")
def test_project_limits_count_machines_with_their_disks_and_state(api: Daemon, raw: Path) -> None:
    import_image(api, converted(raw))
    with temporary_pool(api, "sized", "btrfs", {"size": "1GiB"}), temporary_project(api, "p"):
        lxc(api, "profile device set default root pool=sized size=20MiB --project p")
        lxc(api, "project set p restricted=true limits.disk=100MiB limits.virtual-machines=1 limits.containers=0")
        big = converted(raw_disk(raw.with_name("big"), 200 * MIB))
        assert "exceeds specified volume size" in refusal(api, f"import {big} v --project p")
        lxc(api, "init blank v --vm --project p")
        assert f'instances of type "{VM}"' in refusal(api, "init blank w --vm --project p")
        lxc(api, "profile device set default root size=30MiB size.state=70MiB --project p")
        check_disk(root_image(api, "p_v", "sized"), raw, 30 * MIB)
        assert "limits.disk" in refusal(api, "profile device set default root size.state=71MiB --project p")
        assert "cannot be shrunk" in refusal(api, "profile device set default root size=20MiB --project p")
        assert api.get("/1.0/projects/p/state")["resources"]["disk"]["Usage"] == 100 * MIB
        lxc(api, "delete v --project p")


@pytest.mark.extension("custom_volume_iso")
def test_iso_volume_is_imported_and_keeps_its_size(api: Daemon, raw: Path) -> None:
    headers = {"Content-Type": "application/octet-stream", "X-LXD-name": "declared", "X-LXD-type": "iso"}
    api.call("POST", f"{VOLUMES}/custom", raw.read_bytes(), headers)
    write_at(raw, 32768, b"\x01CD001")
    lxc(api, f"storage volume import default {raw} detected")
    lxc(api, "storage volume copy default/detected default/copied")
    assert [one["content_type"] for one in api.get(f"{VOLUMES}/custom?recursion=1")] == ["iso"] * 3
    check_disk(api.mounted / "storage-pools/default/custom/default_copied/root.img", raw)
    assert "cannot be resized" in refusal(api, "storage volume set default copied size=1GiB")
    assert "cannot be empty" in refusal(api, "storage volume create default empty --type iso")
    for command in (
        "snapshot default copied",
        "set default copied snapshots.schedule=@daily",
        f"export default copied {raw}.iso",
        "copy default/detected default/copied --refresh",
    ):
        assert 'Volume of content type "iso"' in refusal(api, f"storage volume {command}")


@pytest.mark.release
@pytest.mark.parametrize(
    ("metadata_type", "disk_type"), [("lxd.tar.xz", "disk1.img"), ("incus.tar.xz", "disk-kvm.img")]
)
def test_simplestreams_alias_is_resolved_and_refreshed_by_type(
    api: Daemon, raw: Path, metadata_type: str, disk_type: str
) -> None:
    with https_server.serve(host_of(api), raw.with_name("site")) as site:
        remote = SimplestreamsRemote(site, f"/{disk_type}")
        disk = converted(raw).read_bytes()
        fingerprint = hashlib.sha256(site.files[remote.paths[0]] + disk).hexdigest()
        path = f"/{disk_type}/streams/v1/images.json"
        listed = json.loads(site.files[path])
        items = listed["products"]["bb:3.8:amd64:default"]["versions"]["20180720_13:00"]["items"]
        items["meta"] |= {"ftype": metadata_type, f"combined_{disk_type.replace('.', '-')}_sha256": fingerprint}
        items["disk"] = item(disk_type, "disk", disk)
        listed["products"]["bb:3.8:amd64:default"]["requirements"] = {"secureboot": "false"}
        site.files |= {path: json.dumps(listed).encode(), f"/{disk_type}/disk": disk}
        source = remote.source(alias="bb", certificate=(raw.with_name("site") / "web.crt").read_text())
        for kind, expected in (("container", remote.fingerprint), (VM, fingerprint)):
            api.post("/1.0/instances", {"name": kind, "type": kind, "source": source})
            assert api.get(f"/1.0/instances/{kind}")["config"]["volatile.base_image"] == expected
        assert api.post(f"/1.0/images/{fingerprint}/refresh", None)["metadata"] == {"refreshed": False}
    check_disk(root_image(api, VM), raw, DEFAULT_SIZE)
    configs = [api.get(f"/1.0/instances/{kind}")["config"] for kind in ("container", VM)]
    assert [config.get("security.secureboot") for config in configs] == [None, "false"]


@pytest.mark.release
def test_offsite_backup_of_a_running_guest_boots(api: Daemon, tmp_path: Path) -> None:
    vms.enable_vms(api)
    offsite.add_target(api, "vault", tmp_path / "vault")
    lxc(api, "profile set default security.nesting=true")
    vms.launch(api, "v")
    vms.run(api, "v", "echo saved > /note; sync")
    offsite.backup(api, "run", "v")
    lxc(api, "stop --force v")
    assert "saved" in offsite.backup(api, "test", "v", "--", "cat", "/note")
    assert "single files" in offsite.refused(api, "restore", "v", "--file", "/note")


@pytest.mark.release
def test_disks_sent_as_raw_bytes_become_sparse(api: Daemon, pair: tuple[Daemon, Daemon], raw: Path) -> None:
    api.program = patched_daemon(lxd_features.offer_no_extensions)
    api.terminate()
    api.start().wait_ready()
    lxc(api, f"import {raw} v")
    lxc(api, "snapshot v old")
    for offset, options in ((MIB, ""), (5 * MIB, "--refresh")):
        write_at(root_image(api, "v"), offset, bytes(MIB) + b"changed")
        lxc(api, f"copy this:v other:v {options}")
        check_disk(root_image(pair[1], "v"), root_image(api, "v"))
    lxc(api, "restore other:v old")
    check_disk(root_image(pair[1], "v"), raw)
