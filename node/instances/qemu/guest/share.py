"""The files that a guest gets from its host: the share `config` with the agent, and drives for it and cloud-init."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
import trio

from lxdnode.drivers import command
from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.drivers.devices.disk import is_share
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images import metadata
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.qemu.host import find_agent
from lxdnode.drivers.qemu.vsock import HOST_CID
from lxdnode.node.instances.config import cloud_init, templates, volatile
from lxdnode.node.instances.qemu.guest.credentials import Credentials
from lxdnode.node.records.instances import Expanded

PENDING_TRIGGER = "pending-trigger"
_MAX_TRIGGER_LENGTH = 4096


def connection_settings(credentials: Credentials, port: int) -> dict[str, object]:
    """Return what the agent needs to relay /dev/lxd/sock. The host enforces `security.devlxd` for each request."""
    certificate = credentials.host.certificate
    return {"cid": HOST_CID, "port": port, "certificate": certificate, "devlxd": True, "dev_incus": True}


def write(share: Path, instance: Expanded, volume: Path, credentials: Credentials, port: int, uid: int) -> None:
    """Create the directory `share` with the agent's files, which the guest mounts as `config`.

    Only the user `uid` can read the directory. This call blocks, and raises DriverError or OSError.
    """
    share.mkdir(mode=0o700)
    files = {
        "agent.crt": credentials.agent.certificate.encode(),
        "agent.key": credentials.agent.key.encode(),
        "server.crt": credentials.host.certificate.encode(),
        "agent.conf": msgspec.json.encode(connection_settings(credentials, port)),
        "agent-mounts.json": msgspec.json.encode(list(_mounts(instance))),
        "install.sh": Path(__file__).with_name("install.sh").read_bytes(),
    }
    for name, content in (*files.items(), *_nics(instance), *_templates(instance, volume)):
        (share / name).parent.mkdir(exist_ok=True)
        (share / name).write_bytes(content)
    for path in (*share.rglob("*"), share):
        path.chmod(0o500 if path.is_dir() or path.suffix == ".sh" else 0o400)
        os.chown(path, uid, uid)
    if agent := find_agent():
        try:
            (share / "lxd-agent").hardlink_to(agent)
        except OSError:
            shutil.copy(agent, share / "lxd-agent")
        (share / "incus-agent").symlink_to("lxd-agent")  # The loaders of published images have room for 50 MB.


def _mounts(instance: Expanded) -> Iterator[dict[str, object]]:
    """Yield the shared directories, parents first."""
    for name, device in sorted(instance.devices.items(), key=lambda item: item[1].get("path", "")):
        if device.get("type") == "disk" and is_share(device):
            options = ["ro"] if is_true(device.get("readonly")) else []
            yield {"source": f"lxd_{name}", "target": device["path"], "fstype": "virtiofs", "options": options}


def _nics(instance: Expanded) -> Iterator[tuple[str, bytes]]:
    if not is_true(instance.config.get("agent.nic_config")):
        return
    for number, (name, device) in enumerate(instance.devices.items()):
        if device.get("type") == "nic":
            nic = volatile.device_keys(instance.status.volatile, name) | dict(device)
            settings = {
                "device_name": name,
                "nic_name": nic.get("name", ""),
                "mac_address": nic.get("hwaddr", "").lower(),
                "mtu": int(nic.get("mtu") or 0),
            }
            yield f"nics/{number}.json", msgspec.json.encode(settings)


def _triggers(instance: Expanded, volume: Path) -> list[str]:
    """Return the triggers that are due. The volume keeps one until an agent has run, because a boot can fail."""
    *pending, start = templates.triggers(instance)
    with Root(volume, ()) as root, suppress(FileNotFoundError):
        if pending:
            root.replace(PENDING_TRIGGER, pending[0].encode(), 0o600)
        else:
            pending = [root.read(PENDING_TRIGGER, _MAX_TRIGGER_LENGTH).decode(errors="replace")]
    return [*pending, start]


def _templates(instance: Expanded, volume: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the rendered templates that are due, and their index. The agent writes all that it is given."""
    index = {}
    rendered = metadata.render_to_memory(volume, _triggers(instance, volume), templates.context(instance))
    for number, (path, template, content) in enumerate(rendered):
        entry = msgspec.structs.replace(template, template=f"{number}.tpl", when=[], properties={})
        index[os.path.normpath(Path("/", path))] = msgspec.to_builtins(entry)
        yield f"files/{number}.tpl.out", content
    yield "files/metadata.yaml", metadata.dump_yaml({"templates": index})


async def build_drive(source: str, instance: Expanded, share: Path, out: Path) -> None:
    """Write the ISO image for a disk's `source`. Raises DriverError.

    `agent:config` has the content of the share, for guests without 9p. `cloud-init:config` is a NoCloud data source.
    """
    await trio.Path(out).touch(0o600)
    if source == "agent:config":
        await _build_iso(share, "incus-agent", out)
        return
    with tempfile.TemporaryDirectory(dir=out.parent) as directory:
        for name, content in (await compute(cloud_init.seed, instance)).items():
            await trio.Path(directory, name).write_bytes(content.encode())
        await _build_iso(Path(directory), "cidata", out)


async def _build_iso(directory: Path, label: str, out: Path) -> None:
    if not shutil.which("xorriso"):
        raise DriverError("Cannot build the configuration drive: install the package xorriso")
    options = ("-quiet", "-J", "-R", "-uid", "0", "-gid", "0", "-V", label)
    await command.run("xorriso", "-as", "mkisofs", *options, "-o", out, directory)
