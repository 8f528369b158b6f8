"""A Debian guest with systemd and cloud-init that, like a published image, has only the agent's loader."""

import pytest

from tests.harness import vms
from tests.harness.daemons import Daemon, within

pytestmark = [pytest.mark.release, pytest.mark.timeout(2400)]
USER_DATA = """\
#cloud-config
write_files: [{path: /seeded, content: by cloud-init}]
ssh_genkeytypes: [ed25519]
"""


def test_debian_boots_through_uefi_and_runs_cloud_init(server: Daemon) -> None:
    vms.configure_host(server)
    requirements = ("requirements.secureboot=false", "requirements.cdrom_agent=true")
    server.lxc("image", "import", str(vms.debian_vm_image()), *requirements, "--alias", "debian", timeout=300)
    server.lxc("launch", "debian", "deb", "--vm", "-c", f"cloud-init.user-data={USER_DATA}", timeout=300)
    vms.wait_for_agent(server, "deb", seconds=600)
    assert vms.run(server, "deb", "cat /proc/1/comm") == "systemd"

    script = "until [ -s /seeded ]; do sleep 3; done; hostname; cat /seeded"
    assert server.lxc("exec", "deb", "--", "sh", "-c", script, timeout=600).stdout == b"deb\nby cloud-init"
    for serial in ("incus_agent", "lxd_agent"):  # As the loaders of published images do without 9p and virtiofs.
        vms.run(server, "deb", f"mount /dev/disk/by-id/scsi-0QEMU_QEMU_CD-ROM_{serial} /mnt")
        vms.run(server, "deb", f"cmp /mnt/{serial.replace('_', '-')} /run/lxd_agent/lxd-agent && umount /mnt")
    server.lxc("config", "device", "remove", "deb", "agent")
    within(120, "both drives are gone", lambda: "_agent" not in vms.run(server, "deb", "ls /dev/disk/by-id"))
    within(300, "an address", lambda: b"(enp5s0)" in server.lxc("list", "-c4", "-fcsv").stdout)
    server.lxc("stop", "deb", timeout=300)
