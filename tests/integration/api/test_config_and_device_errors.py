"""Error messages for invalid container and device configuration, as tables.

Errors that need special hardware or kernel features are tested with those features.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import Cluster, Daemon
from tests.harness.error_cases import CONTAINERS as C
from tests.harness.error_cases import OPERATION as OP
from tests.harness.error_cases import ErrorCase, error_cases
from tests.harness.servers import PREFIX

OFF = f"{C}/off"
ROOT = {"type": "disk", "path": "/", "pool": "default"}
BOOLEANS = (
    "boot.autostart",
    "limits.memory.swap",
    "migration.incremental.memory",
    "nvidia.runtime",
    "security.devlxd",
    "security.devlxd.images",
    "security.idmap.isolated",
    "security.nesting",
    "security.privileged",
    "security.protection.delete",
    "security.syscalls.blacklist_compat",
    "security.syscalls.blacklist_default",
)
INTEGERS = (
    "boot.autostart.delay",
    "boot.autostart.priority",
    "boot.host_shutdown_timeout",
    "boot.stop.priority",
    "limits.processes",
)
PRIORITIES = ("limits.cpu.priority", "limits.disk.priority", "limits.memory.swap.priority", "limits.network.priority")
UINTS = (
    "migration.incremental.memory.goal",
    "migration.incremental.memory.iterations",
    "security.idmap.base",
    "security.idmap.size",
)
NOT_LXC = {
    "nonsense": "Invalid raw.lxc line: nonsense",
    "lxc.logfile = /x": "Setting lxc.logfile is not allowed",
    "LXC.LogFile = /x": "Setting lxc.logfile is not allowed",
    "lxc.log.file = /x": "Setting lxc.logfile is not allowed",
    "lxc.syslog = x": "Setting lxc.log.syslog is not allowed",
    "lxc.log.syslog = x": "Setting lxc.log.syslog is not allowed",
    "lxc.ephemeral = 1": "Setting lxc.ephemeral is not allowed",
    "lxc.prlimit.nofile = 5": 'Process limits should be set via "limits.kernel.[limit name]" and not directly via '
    '"lxc.prlimit.[limit name]"',
    "lxc.net.0.type = phys": "Only interface-specific ipv4/ipv6 lxc.net. keys are allowed",
    "lxc.net.0.ipv4.other = x": "Only interface-specific ipv4/ipv6 lxc.net. keys are allowed",
}
NO_IDMAP = {
    "both 1000": "invalid raw.idmap line both 1000",
    "all 1 1": "invalid raw.idmap type all 1 1",
    "uid a 1": "invalid raw.idmap range a",
    "uid 1 b": "invalid raw.idmap range b",
    "uid 1-2 1": "idmap ranges of different sizes uid 1-2 1",
    "uid 100000 5": "Host id is in the range of subids...",
}


@pytest.fixture(scope="module")
def names(server: Daemon) -> dict[str, str]:
    """The stopped container `off`."""
    server.post(C, {"name": "off", "source": {"type": "none"}})
    return {}


def key(message: str, prefix: str = "Invalid config: ", **config: str) -> ErrorCase:
    """Build an error case for a PATCH of configuration keys, in which `__` stands for a dot."""
    body = {"config": {name.replace("__", "."): value for name, value in config.items()}}
    return ErrorCase("PATCH", OFF, body, 400, prefix + message)


@error_cases(
    *(key('Invalid value for a boolean "maybe"', **{name: "maybe"}) for name in BOOLEANS),
    *(key('Invalid value for an integer "1.5"', **{name: "1.5"}) for name in INTEGERS),
    *(key('Invalid value for a limit "11". Must be between 0 and 10', **{name: "11"}) for name in PRIORITIES),
    *(key('Invalid value for an integer "high"', **{name: "high"}) for name in PRIORITIES),
    *(key('Invalid value for uint32 "-1": ...', **{name: "-1"}) for name in UINTS),
    key('Invalid value for uint32 "auto": ...', security__idmap__size="auto"),
    *(key("Invalid CPU limit syntax", limits__cpu=value) for value in ("some", "3-1", "1,", "0-9999999999")),
    *(
        key(f"Invalid allowance: {value}", limits__cpu__allowance=value)
        for value in ("lots", "x%", "10ms", "xms/100ms", "-5%", "1_0%", "1ms/2ms/3ms")
    ),
    key("Unknown configuration key: limits.kernel.", **{"limits.kernel.": "1"}),
    *(
        key(f"Failed to set LXC config: lxc.prlimit.nofile={value}", limits__kernel__nofile=value)
        for value in ("many", "1:", "1:2:3", "-1", "1 2", f"1:{2**64}")
    ),
    *(key(f"Invalid value: {value}", limits__memory=value) for value in ("lots", "1G", "-1", "1.5GB", "1 GB", "k")),
    key("Invalid integer: 99EB", limits__memory="99EB"),
    key('Invalid value for an integer "x"', limits__memory="x%"),
    key('Invalid value "medium" (not one of [soft hard])', limits__memory__enforce="medium"),
    key("Failed to load raw.lxc...", "", raw__lxc="lxc.no.such = 1"),
    *(key(message, raw__lxc=line) for line, message in NOT_LXC.items()),
    *(key(message, "", raw__idmap=line) for line, message in NO_IDMAP.items()),
    key(
        "Not enough uid/gid available for the container.",
        "",
        security__idmap__isolated="true",
        security__idmap__size=str(2**32 - 1),
    ),
    *(
        key(
            "raw.seccomp is mutually exclusive with security.syscalls*",
            raw__seccomp="2",
            **{f"security.syscalls.{name}": value},
        )
        for name, value in {
            "whitelist": "read",
            "blacklist": "mkdir",
            "blacklist_default": "true",
            "blacklist_compat": "true",
        }.items()
    ),
    *(
        key(
            "security.syscalls.whitelist is mutually exclusive with security.syscalls.blacklist*",
            security__syscalls__whitelist="read",
            **{f"security.syscalls.{name}": value},
        )
        for name, value in {"blacklist": "mkdir", "blacklist_default": "true", "blacklist_compat": "true"}.items()
    ),
    *(
        key(f"Unknown configuration key: {name}", **{name: "1"})
        for name in ("", "no.such", "limits", "user", "volatile.no.such")
    ),
    key('Unknown configuration key: limits.memory.. Did you mean "limits.memory"?', **{"limits.memory.": "1"}),
    ErrorCase(
        "POST",
        "/1.0/profiles",
        {"name": "x", "config": {"volatile.base_image": "x"}},
        400,
        "Volatile keys can only be set on instances",
    ),
    ErrorCase(
        "POST",
        "/1.0/profiles",
        {"name": "x", "config": {"image.os": "x"}},
        400,
        "Image keys can only be set on instances",
    ),
    ErrorCase(
        "POST", "/1.0/profiles", {"name": "x", "config": {"raw.lxc": "nonsense"}}, 400, "Invalid raw.lxc line: nonsense"
    ),
    ErrorCase(
        "PUT",
        "/1.0/profiles/default",
        {"config": {"volatile.base_image": "x"}},
        400,
        "Volatile keys can only be set on instances",
    ),
    ErrorCase(
        "PATCH",
        "/1.0/profiles/default",
        {"config": {"image.os": "x"}},
        400,
        "Image keys can only be set on instances",
    ),
    ErrorCase("PATCH", "/1.0/profiles/default", {"config": {"limits.memory": "lots"}}, 400, "Invalid value: lots"),
)
def test_config_key_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


@pytest.fixture(scope="module")
def strict(directory: Path) -> Iterator[Daemon]:
    """A server with LXD_UNPRIVILEGED_ONLY set and no pool."""
    created = Cluster(directory / "u", 1, f"{PREFIX}u", "10.97.0")
    created[1].extra = {"LXD_UNPRIVILEGED_ONLY": "true"}
    try:
        yield created.start()[1]
    finally:
        created.stop()


def test_unprivileged_only_server_rejects_privileged_config(strict: Daemon) -> None:
    empty = {"name": "off", "source": {"type": "none"}}
    ErrorCase("POST", C, empty, 400, "No storage pool found. Please create a new storage pool").check(strict, {})
    strict.post("/1.0/storage-pools", {"name": "default", "driver": "dir"})
    strict.put("/1.0/profiles/default", {"devices": {"root": ROOT}})
    strict.post(C, empty)
    only = "LXD was configured to only allow unprivileged containers"
    for row in (
        key(only, security__privileged="true"),
        key(f"Cannot map root user into container as {only}", raw__idmap="both 0 1000"),
        *(
            key(f"{name} can't be set in raw.lxc as {only}", raw__lxc=f"{name} = x")
            for name in ("lxc.idmap", "lxc.id_map", "lxc.include")
        ),
        ErrorCase("POST", "/1.0/profiles", {"name": "x", "config": {"security.privileged": "true"}}, 400, only),
        ErrorCase(
            "POST", C, empty | {"name": "x", "config": {"security.privileged": "true"}}, OP, f"...record: {only}"
        ),
    ):
        row.check(strict, {})
    strict.patch(OFF, {"config": {"security.privileged": "false", "raw.lxc": "# lxc.include\nlxc.tty.max = 1"}})


def device(message: str, kind: str, **keys: str) -> ErrorCase:
    """Build an error case for a PATCH that adds the device `d`."""
    entry = {"type": kind} | {name.replace("__", "."): value for name, value in keys.items()}
    return several(message, d=entry)


def several(message: str, **devices: dict[str, str]) -> ErrorCase:
    """Build an error case for a PATCH of devices. `message` leaves out the names of the device and the key."""
    return ErrorCase("PATCH", OFF, {"devices": devices}, 400, f"Invalid devices: ...{message}")


def disk(message: str, **keys: str) -> ErrorCase:
    return device(message, "disk", **({"path": "/mnt", "source": "/tmp"} | keys))


def nic(message: str, **keys: str) -> ErrorCase:
    return device(message, "nic", **({"nictype": "p2p"} | keys))


def proxy(message: str, **keys: str) -> ErrorCase:
    return device(message, "proxy", **({"listen": "tcp:127.0.0.1:80", "connect": "tcp:127.0.0.1:80"} | keys))


MAC = "Invalid MAC address, must be 6 bytes of hex separated by colons"
DAC = "Only proxy devices for non-abstract unix sockets can carry uid, gid, or mode properties"
RECURSIVE = "The recursive option is only supported for additional bind-mounted paths."
TYPES = ("none", "disk", "unix-char", "unix-block", "usb", "gpu", "infiniband", "proxy")
SINGLE = "Both major and minor must be supplied for device: /dev/x"
GONE = "The device path doesn't exist on the host and major/minor wasn't specified"


@error_cases(
    several('Device validation failed for "d": Failed loading device "d": Missing device type in config', d={}),
    several("Unsupported device type", d={"type": "printer"}),
    *(device('Invalid device option "no.such"', kind, no__such="1") for kind in TYPES),
    device('Invalid device option "path"', "none", path="/x"),
    nic('Invalid device option "no.such"', no__such="1"),
    nic("Unsupported device type", nictype=""),
    nic("Unsupported device type", nictype="carrier"),
    *(nic('"parent": Required value', nictype=kind) for kind in ("bridged", "macvlan", "physical", "sriov")),
    *(nic("Unsupported suffix: MB", **{f"limits.{way}": "1MB"}) for way in ("ingress", "egress", "max")),
    *(nic("Invalid value: fast", **{f"limits.{way}": "fast"}) for way in ("ingress", "egress", "max")),
    nic('Invalid value for a boolean "maybe"', security__mac_filtering="maybe"),
    *(nic(MAC, hwaddr=value) for value in ("x", "00:16:3e:aa:bb", "00-16-3e-aa-bb-cc")),
    nic('Invalid MTU "x"', mtu="x"),
    nic('Out of MTU range (1280-16384) "10"', mtu="10"),
    nic('Invalid VLAN ID "x"', nictype="macvlan", parent="lxdbr0", vlan="x"),
    nic('Out of VLAN ID range (0-4094) "5000"', nictype="macvlan", parent="lxdbr0", vlan="5000"),
    nic("Network interface contains invalid characters", name="a b"),
    disk('Disk entry is missing the required "source" or "path" property', path=""),
    disk('Disk entry is missing the required "source" or "path" property', source=""),
    disk('Root disk entry may not have a "source" property set', path="/"),
    disk("Only the root disk may have a size quota", size="1GB"),
    disk(RECURSIVE, recursive="true", pool="default", source="v"),
    disk(RECURSIVE, recursive="true", source="/etc/passwd"),
    several(RECURSIVE, root=ROOT | {"recursive": "true"}),
    several("Invalid value: lots", root=ROOT | {"size": "lots"}),
    disk("Storage volumes cannot be specified as absolute paths", pool="default"),
    disk("Using container storage volumes is not supported", pool="default", source="container/off"),
    disk("Using image storage volumes is not supported", pool="default", source="image/x"),
    disk('Invalid path in a volume: use at most 32 names, and no "." or ".."', pool="default", source="other/../x"),
    ErrorCase(
        "PATCH",
        OFF,
        {"devices": {"d": {"type": "disk", "path": "/mnt", "pool": "nobody", "source": "v"}}},
        404,
        'Failed add validation for device "d": Failed to get storage pool "nobody": Storage pool not found',
    ),
    *(disk('Invalid value for a boolean "maybe"', **{name: "maybe"}) for name in ("readonly", "optional", "recursive")),
    disk('Invalid propagation mode "sideways"', propagation="sideways"),
    *(disk("...", **{f"limits.{way}": "fast"}) for way in ("read", "write", "max")),
    several(
        'More than one disk device uses the same path "/mnt"',
        d={"type": "disk", "path": "/mnt", "source": "/tmp"},
        e={"type": "disk", "path": "/mnt", "source": "/"},
    ),
    several("More than one root device found...", d=ROOT),
    several('Root disk entry must have a "pool" property set', root={"type": "disk", "path": "/"}),
    *(
        device('Unix device entry is missing the required "source" or "path" property', kind)
        for kind in ("unix-char", "unix-block")
    ),
    *(device(SINGLE, "unix-char", path="/dev/x", **{name: "1"}) for name in ("major", "minor")),
    device(GONE, "unix-char", path="/dev/x"),
    device("Path specified for unix-block device is a character device", "unix-block", path="/dev/null"),
    device('Invalid value for a boolean "maybe"', "unix-char", path="/dev/null", required="maybe"),
    device("Unix hotplug devices require a vendorid or a productid", "unix-hotplug"),
    device('Invalid value for a boolean "maybe"', "usb", vendorid="0000", required="maybe"),
    *(
        device("Cannot use pci, productid or vendorid when id is set", "gpu", id="0", **{name: "x"})
        for name in ("productid", "vendorid")
    ),
    device("Invalid PCI address (no device found): x", "gpu", pci="x"),
    device("Missing nic type...", "infiniband"),
    device("Bad nic type: bridged", "infiniband", nictype="bridged"),
    device(
        "Invalid value, must be either 8 or 20 bytes of hex separated by colons",
        "infiniband",
        nictype="physical",
        parent="ib0",
        hwaddr="00:16:3e:00:00:01",
    ),
    *(device(f"Missing parent for {kind} type nic", "infiniband", nictype=kind) for kind in ("physical", "sriov")),
    *(
        proxy(f'Proxy device entry is missing the required "{side}" property.', **{side: ""})
        for side in ("listen", "connect")
    ),
    proxy("Unknown connection type 'sctp'", listen="sctp:127.0.0.1:80"),
    proxy("Unknown connection type 'sctp'", connect="sctp:127.0.0.1:80"),
    *(proxy(f"Invalid port range {ports}", listen=f"tcp:127.0.0.1:{ports}") for ports in ("9-8", "8-", "70000")),
    proxy("Cannot map a single port to multiple ports", connect="tcp:127.0.0.1:80-81"),
    *(proxy(DAC, **{name: "1"}) for name in ("uid", "gid", "mode")),
    proxy(DAC, listen="unix:@abstract", uid="1"),
    proxy("The PROXY header can only be sent to tcp servers in non-nat mode", proxy_protocol="true", connect="unix:/x"),
    proxy("Only host-bound proxies can use NAT...", nat="true", bind="container"),
    proxy("Proxying tcp <-> udp is not supported when using NAT", nat="true", bind="host", connect="udp:127.0.0.1:80"),
    *(proxy('Invalid value for a boolean "maybe"', **{name: "maybe"}) for name in ("nat", "proxy_protocol")),
    proxy('Invalid binding side given. Must be "host" or "instance"', bind="sideways"),
)
def test_device_errors(server: Daemon, names: dict[str, str], row: ErrorCase) -> None:
    row.check(server, names)


@pytest.mark.parametrize(
    ("config", "device", "message"),
    [
        ({}, {"type": "disk", "path": "/mnt", "source": "/no/such"}, 'Missing source path "/no/such" for disk "d"'),
        ({}, {"type": "nic", "nictype": "bridged", "parent": "nosuch"}, "Missing parent 'nosuch' for nic 'd'"),
        ({}, {"type": "unix-char", "path": "/dev/null", "major": "x", "minor": "1"}, "Bad major x in device /dev/null"),
        ({}, {"type": "unix-char", "path": "/dev/null", "major": "1", "minor": "x"}, "Bad minor x in device /dev/null"),
        ({}, {"type": "unix-char", "path": "/dev/null", "mode": "rw"}, "Bad mode rw in device /dev/null"),
        (
            {"linux.kernel_modules": "no_such_module"},
            {"type": "none"},
            "Failed to load kernel module 'no_such_module': ...",
        ),
        (
            {},
            {"type": "proxy", "listen": "udp:127.0.0.1:9", "connect": "tcp:127.0.0.1:9"},
            "...Proxying from udp to non-udp protocol is not supported",
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_errors_detected_at_start(server: Daemon, config: dict[str, str], device: dict[str, str], message: str) -> None:
    server.post(C, {"name": "start", "source": {"type": "none"}, "config": config, "devices": {"d": device}})
    try:
        ErrorCase("PUT", f"{C}/start/state", {"action": "start"}, OP, message).check(server, {})
    finally:
        server.delete(f"{C}/start")
