"""cloud-init in a Debian guest, and the instance ID that makes it run again."""

import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from lxdnode.node.instances.config.cloud_init import BATCH, INSTANCE_ID
from tests.harness.daemons import Cluster, Daemon, scaled_timeout, within
from tests.harness.debian import debian_with_cloud_init
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

SEED = "/var/lib/cloud/seed/nocloud-net"
_DATA = """\
{%- if config_get("cloud-init.KEY", "") != "" -%}
    {{- config_get("cloud-init.KEY", "") -}}
{%- else -%}
    {{- config_get("user.KEY", properties.default) -}}
{%- endif %}
"""
NOCLOUD_TEMPLATES = {
    "meta-data": (
        'instance-id: {{ container.name }}\nlocal-hostname: {{ instance.name }}\n{{ config_get("user.meta-data", "") }}'
    ),
    "user-data": _DATA.replace("KEY", "user-data"),
    "vendor-data": _DATA.replace("KEY", "vendor-data"),
    "network-config": """\
{%- if config_get("cloud-init.network-config", "") == "" -%}
version: 1
config:
  - type: physical
    name: {% if instance.type == "container" %}eth0{% else %}enp5s0{% endif %}
    subnets: [{type: dhcp}]
{%- else -%}
{{- config_get("cloud-init.network-config", "") -}}
{%- endif %}
""",
}
"""Templates that use the same constructs as those of distrobuilder."""


@pytest.fixture(scope="module")
def directory(directory: Path) -> Iterator[Path]:
    """The state directories, in memory because the Debian guest has many files."""
    run("mount", "-t", "tmpfs", "-o", "mode=711", "tmpfs", str(directory))
    yield directory
    run("umount", "-l", str(directory))


def _with_nocloud_templates(image: Path, copy: Path) -> Path:
    """Write a copy of an image whose templates seed the NoCloud datasource."""
    entry = {"when": ["create", "copy"], "properties": {"default": "#cloud-config\n{}"}}
    templates = {f"{SEED}/{name}": entry | {"template": f"{name}.tpl"} for name in NOCLOUD_TEMPLATES}
    metadata = {"architecture": os.uname().machine, "creation_date": 1, "templates": templates}
    files = {f"templates/{name}.tpl": text for name, text in NOCLOUD_TEMPLATES.items()}
    files["metadata.yaml"] = json.dumps(metadata)  # Extracted last, it replaces the original.
    shutil.copyfile(image, copy)
    with tarfile.open(copy, "a") as archive:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text)
            archive.addfile(member, io.BytesIO(text.encode()))
    return copy


def _user_data(*, has_users: bool) -> str:
    unit = "[Service]\nExecStart=/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n"
    config = {
        **({"users": [{"name": "alice", "shell": "/bin/bash"}]} if has_users else {}),
        "write_files": [{"path": "/etc/systemd/system/demo.service", "content": unit}],
        "runcmd": [["systemctl", "enable", "--now", "demo.service"]],
        "ssh_genkeytypes": ["ed25519"],  # Generating an RSA key takes seconds.
    }
    return "#cloud-config\n" + yaml.safe_dump(config)


def _address(member: Daemon, name: str) -> str:
    addresses = member.get(f"/1.0/containers/{name}/state")["network"]["eth0"]["addresses"]
    return next((one["address"] for one in addresses if one["family"] == "inet"), "")


@pytest.mark.extension("cloud_init")
@pytest.mark.parametrize("datasource", ["nocloud", "lxd"])
def test_user_data_creates_user_ssh_key_and_service(
    cluster: Cluster, directory: Path, tmp_path: Path, datasource: str
) -> None:
    client, holder, name = cluster[1], cluster[3], f"web-{datasource}"
    image = debian_with_cloud_init()
    if datasource == "nocloud":
        image = _with_nocloud_templates(image, directory / "nocloud.tar")
    key = tmp_path / "key"
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(key))
    user_data = _user_data(has_users=datasource == "nocloud")  # Without users, the key is in the vendor data.
    authorized = f"--config=cloud-init.ssh-keys.laptop=alice:{key.with_suffix('.pub').read_text().strip()}"
    holder.lxc("image", "import", str(image), "--alias", name, timeout=120)
    # cloud-init prefers the LXD datasource whenever the socket exists.
    config = (f"--config=cloud-init.user-data={user_data}", f"--config=security.devlxd={datasource == 'lxd'}")
    client.lxc("launch", name, name, "--target", "m3", authorized, *config, timeout=120)
    try:
        # Unlike `cloud-init status --wait`, this starts no interpreter that competes with the boot.
        finished = ("exec", name, "--", "sh", "-c", "until [ -e /run/cloud-init/result.json ]; do sleep 0.2; done")
        client.lxc(*finished, timeout=180)
        address = within(30, "the guest has an address", lambda: _address(client, name))
        options = ("BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "IdentitiesOnly=yes")
        ssh = [*host_of(holder).enter, "ssh", "-F/dev/null", f"-i{key}", *(f"-o{one}" for one in options)]
        command = "whoami; hostname; systemctl is-active demo; cat /run/cloud-init/cloud-id"
        done = subprocess.run(
            [*ssh, f"alice@{address}", command], capture_output=True, text=True, timeout=scaled_timeout(60)
        )
        assert done.stdout.split() == ["alice", name, "active", datasource], done.stderr
        result = client.lxc("exec", name, "--", "cat", "/run/cloud-init/result.json").stdout
        assert yaml.safe_load(result)["v1"]["errors"] == []
    finally:
        client.lxc("delete", "--force", name, check=False)
        client.lxc("image", "delete", name, check=False)


def test_instance_id_changes_when_cloud_init_must_rerun(cluster: Cluster) -> None:
    member = cluster[2]
    seen: list[str] = []

    def changes(*command: str, name: str = "c2") -> bool:
        member.lxc(*command)
        current = member.get(f"/1.0/containers/{name}")["config"][INSTANCE_ID]
        assert current not in seen[:-1]
        if current in seen:
            return False
        seen.append(current)
        return True

    assert changes("init", "--empty", "c0", "--target", "m1", name="c0")
    assert changes("rename", "c0", "c1", name="c1")
    assert changes("copy", "c1", "c2")
    assert changes("config", "set", "c2", "cloud-init.user-data=a")
    assert changes("config", "set", "c2", "user.vendor-data=a")
    assert not changes("config", "set", "c2", "cloud-init.user-data=a", "user.meta-data=b", "limits.cpu=1")
    assert not changes("config", "device", "override", "c2", "eth0", "mtu=1400")
    assert changes("config", "device", "set", "c2", "eth0", "name=wan")
    assert changes("config", "device", "add", "c2", "extra", "nic", "nictype=p2p")
    assert not changes("config", "device", "set", "c2", "extra", "mtu=1400")
    assert changes("config", "device", "remove", "c2", "extra")

    member.lxc("profile", "create", "seed")
    assert not changes("profile", "add", "c2", "seed")
    assert not changes("profile", "set", "seed", "cloud-init.user-data=overridden")
    assert changes("profile", "set", "seed", "cloud-init.network-config=a")
    assert changes("profile", "device", "add", "seed", "extra", "nic", "nictype=p2p")
    assert not changes("profile", "set", "seed", "user.other=a")
    assert changes("profile", "remove", "c2", "seed")

    assert not changes("move", "c2", "--target", "m3")
    assert changes("move", "c2", "c3", "--target", "m2", name="c3")
    member.lxc("delete", "c1", "c3")


def test_profile_change_renews_instance_ids_in_several_batches(cluster: Cluster) -> None:
    member = cluster[1]
    member.post("/1.0/profiles", {"name": "many"})
    for number in range(BATCH + 1):
        body = {"name": f"many-{number}", "profiles": ["default", "many"], "source": {"type": "none"}}
        member.post("/1.0/containers?target=m1", body)

    def ids() -> set[str]:
        containers = member.get("/1.0/containers?recursion=1")
        return {one["config"][INSTANCE_ID] for one in containers if "many" in one["profiles"]}

    before = ids()
    member.lxc("profile", "set", "many", "cloud-init.vendor-data=a")
    assert len(ids() - before) == BATCH + 1
