"""QEMU's arguments for the fixed hardware of a virtual machine. Disks, NICs and CPUs are added through QMP."""

import time

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.qemu import firmware, host
from lxdnode.drivers.qemu.layout import USB_PORTS, Layout

CONFIG_SHARE = "/config"
"""Where QEMU's sandbox has the directory that the guest mounts as `config`."""
_TRANSLATION_CACHE = 256 << 20
"""Bytes for translated code under emulation."""
_EMULATION = f"tcg,thread=single,tb-size={_TRANSLATION_CACHE >> 20}"
"""With a thread for each CPU, QEMU 7.2 can keep the translation of an instruction that another CPU has since replaced.
Linux patches its own code during every boot, and then panics or hangs.
"""
_UNALIGN = 8192
"""Bytes that make the RAM no multiple of 64 pages. Otherwise QEMU 7.2 takes a fast path when it collects dirty pages,
which does not reset the emulator's TLB, and a live migration misses later writes.
"""
_SECCOMP = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"
_HYPER_V = (
    "hv-relaxed hv-vpindex hv-runtime hv-time hv-synic hv-stimer hv-tlbflush hv-ipi hv-frequencies hv-stimer-direct "
    "hv-xmm-input"
).split()
"""Those of Incus, except `hv-tlbflush-ext`, which Linux 6.1 lacks. `hv-passthrough` would prevent a migration."""


def board(layout: Layout, *, has_kvm: bool, has_huge_pages: bool, uuid: str, generation: str) -> list[str]:
    """Return the arguments for a paused machine with one CPU. Ports 1 and 4 are left for the agent's devices.

    Args:
        uuid: The system UUID in SMBIOS.
        generation: The VM generation ID, a UUID that tells the guest when it was restored or copied.

    Raises:
        InvalidSetting: The options cannot be combined.
    """
    memory = layout.memory
    if layout.is_migratable and not has_kvm:
        if has_huge_pages:
            raise InvalidSetting(
                "Without KVM, migration.stateful cannot be combined with limits.memory.hugepages. Unset one of them"
            )
        memory -= _UNALIGN
    options = [
        ("-sandbox", _SECCOMP),
        ("-accel", "kvm" if has_kvm else _EMULATION),
        ("-machine", f"{layout.machine},memory-backend=ram,sata=off,vmport=off,dump-guest-core=off"),
        ("-cpu", _cpu(layout, has_kvm)),
        # Not `localtime`, because the sandbox does not know the host's time zone.
        ("-rtc", f"base={time.strftime('%Y-%m-%dT%H:%M:%S') if layout.is_windows else 'utc'}"),
        ("-smp", f"1,sockets=1,threads=1,cores={layout.max_cpus},maxcpus={layout.max_cpus}"),
        ("-m", f"{memory}B"),
        # Shared, because the processes that serve vhost-user devices access it.
        ("-object", f"memory-backend-memfd,id=ram,size={memory},share=on{',hugetlb=on' * has_huge_pages}"),
        ("-uuid", uuid),
        ("-smbios", "type=2,manufacturer=Canonical Ltd.,product=LXD"),  # cloud-init selects its data source by this.
        ("-global", "ICH9-LPC.disable_s3=1"),
        ("-global", "ICH9-LPC.disable_s4=1"),
        ("-fsdev", f"local,id=config,path={CONFIG_SHARE},security_model=none,readonly=on"),
        ("-display", "none"),
        # Neither listens. The daemon hands them the connections of authorized clients.
        ("-vnc", "none"),
        *([("-spice", "port=0,disable-ticketing=on")] if host.has_spice() else []),
    ]
    devices = [
        *(_port(number) for number in range(1, layout.ports + 1)),
        "virtio-scsi-pci,id=scsi,bus=port2",
        "virtio-9p-pci,fsdev=config,mount_tag=config,bus=port3",
        "VGA,addr=10",
        "virtio-rng-pci,addr=11.0,multifunction=on",
        "virtio-balloon-pci,addr=11.1",
        "virtio-tablet-pci,addr=11.2",
        f"vmgenid,guid={generation}",
        *([f"qemu-xhci,id=usb,addr=13,p2={USB_PORTS},p3={USB_PORTS}"] if layout.has_usb else []),
    ]
    options += [("-device", device) for device in devices]
    return ["-S", "-nodefaults", "-no-user-config", *(word for option in options for word in option)]


def uefi(layout: Layout, variables: int) -> list[str]:
    """Return the arguments for UEFI firmware, given the descriptor of its variable store."""
    protection = ["-machine", "smm=on", "-global", "driver=cfi.pflash01,property=secure,value=on"]
    return [
        *("-blockdev", f"file,node-name=firmware,filename={firmware.code(layout.firmware)},read-only=on"),
        *("-add-fd", f"fd={variables},set=0"),
        *("-blockdev", "file,node-name=nvram,filename=/dev/fdset/0"),
        *("-machine", "pflash0=firmware,pflash1=nvram"),
        *(protection if layout.firmware == "secureboot" else ()),
    ]


def _cpu(layout: Layout, has_kvm: bool) -> str:
    # Without `enforce`, a guest would silently lose the features that the target of its migration lacks.
    properties = [] if layout.cpu == "host" else ["enforce"]
    if layout.is_windows and has_kvm:
        properties += _HYPER_V if layout.is_migratable else ["hv-passthrough"]
    return layout.cpu + "".join(f",{name}=on" for name in properties)


def _port(number: int) -> str:
    slot, function = divmod(number - 1, 8)
    # The I/O space has room for only a few ports, and virtio needs none.
    return f"pcie-root-port,id=port{number},chassis={number},addr={slot + 1}.{function},multifunction=on,io-reserve=0"
