"""An empty virtual machine is installed from an ISO volume, with Debian's signed shim, GRUB and kernel."""

import pytest

from tests.harness import vms
from tests.harness.daemons import Daemon, within
from tests.harness.debian import CACHE, cached

pytestmark = pytest.mark.release
URL = "/1.0/instances/v1"
RECIPE = r"""
set -e
parts=$(bash -c 'source "$0/lib/environment" && echo "$RELEASES_DIR/vm-boot"' "$3")
apt-get download shim-signed grub-efi-amd64-signed
for package in *.deb; do dpkg -x "$package" signed; done
mkdir -p early/bin early/dev early/proc early/mnt iso/.disk iso/boot/grub
cp "$parts/bin/busybox" early/bin/
modules() {
    modprobe -C /dev/null -d "$parts" -S "$(ls "$parts/lib/modules")" --show-depends -a "$@" |
        awk '$1 == "insmod" && !seen[$2]++ {print $2}'
}
modules xhci_pci usb_storage sr_mod isofs > early/stock
modules virtio_pci virtio_scsi sd_mod | grep -vxFf early/stock > early/virtio
cp $(cat early/stock early/virtio) early/
cat > early/init <<'EOT'
#!/bin/busybox sh
/bin/busybox mount -t proc proc /proc
mount -t devtmpfs dev /dev
if [ $medium = cdrom ]; then
    for module in $(cat /stock); do insmod /${module##*/}; done
    until mount -r -t iso9660 /dev/sr0 /mnt; do sleep 1; done
    for module in $(cat /virtio); do insmod /${module##*/}; done
    until [ -e /dev/sda ]; do sleep 1; done
    dd if=/mnt/disk of=/dev/sda bs=1M conv=fsync
fi
echo "$medium: $(dmesg | grep -om 1 'Secure boot enabled')"
exec sh
EOT
chmod +x early/init
(cd early && find . | bin/busybox cpio -o -H newc) > iso/initrd
cp "$parts"/boot/vmlinuz-* iso/linux
menu='linux /linux console=ttyS0 quiet no_timer_check cryptomgr.notests medium=%s\ninitrd /initrd\nboot\n'
printf "$menu" cdrom > iso/boot/grub/grub.cfg
printf "$menu" disk > grub.cfg
touch iso/.disk/info
add_loaders() {
    mformat -i $1 -T 49152 -h 64 -s 32 ::
    mmd -i $1 ::EFI ::EFI/BOOT ::EFI/debian
    mcopy -i $1 signed/usr/lib/shim/shimx64.efi.signed ::EFI/BOOT/BOOTX64.EFI
    mcopy -i $1 signed/usr/lib/grub/x86_64-efi-signed/$2.efi.signed ::EFI/BOOT/grubx64.efi
}
truncate -s 26M iso/disk iso/efi
printf 'label: gpt\n1MiB,24MiB,U\n' | sfdisk -q --no-tell-kernel iso/disk
add_loaders iso/efi gcdx64
add_loaders iso/disk@@1M grubx64
mcopy -i iso/disk@@1M iso/linux iso/initrd ::
mcopy -i iso/disk@@1M grub.cfg ::EFI/debian/
xorriso -as mkisofs -quiet -R -e efi -no-emul-boot -o image.tar iso
"""
"""Builds an ISO image whose initrd mounts it without virtio drivers, and copies a bootable system to the root disk."""


def test_signed_installer_writes_a_disk_that_boots_with_secure_boot(server: Daemon) -> None:
    def boot_from(medium: str) -> None:
        server.lxc("start", "v1")
        text = f"{medium}: Secure boot enabled"
        within(300, text, lambda: text.encode() in server.request("GET", f"{URL}/console")[2])
        server.lxc("stop", "--force", "v1")

    vms.vm_image()  # Downloads the kernel.
    vms.configure_host(server)
    server.lxc("storage", "volume", "import", "default", str(cached(CACHE / "installer", RECIPE)), "setup")
    server.lxc("init", "v1", "--empty", "--vm", "-c", "limits.cpu.allowance=300%")
    server.lxc("config", "device", "add", "v1", "setup", "disk", "pool=default", "source=setup", "boot.priority=10")
    boot_from("cdrom")
    server.lxc("config", "device", "remove", "v1", "setup")
    boot_from("disk")
