"""Read the keys that take privileges away from an application: its capabilities and a writable root file system.

The init (`init.c`) reduces the bounding set of PID 1, and liblxc gives every command the bounding set of PID 1.
Rejected: `lxc.cap.keep`, with which the init could not switch to the application's user.
"""

from collections.abc import Iterable, Mapping

from lxdnode.drivers.config import is_true, split_list
from lxdnode.drivers.errors import InvalidSetting

CAPABILITIES = """
    CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE NET_BIND_SERVICE
    NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN
    SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE
    MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE
""".split()
"""The names of capabilities(7), in the order of their numbers."""
NO_CAPABILITIES = "none"
_ALL_BITS = 2**64 - 1


def capability_name(text: str) -> str:
    """Return the name in `CAPABILITIES` for a spelling such as `cap_chown`, or raise ValueError."""
    name = text.upper().removeprefix("CAP_")
    if name not in CAPABILITIES:
        raise ValueError(f'Unknown capability "{text}". Use a name from capabilities(7), such as NET_BIND_SERVICE')
    return name


def mask_of(names: Iterable[str]) -> int:
    """Return the bit mask of some capabilities. Raises ValueError for an unknown name."""
    return sum({1 << CAPABILITIES.index(capability_name(name)) for name in names})


def check_capabilities(value: str) -> None:
    """Raise ValueError unless a value is a list of capabilities, or `none`."""
    _parse(value)


def _parse(value: str) -> int:
    if not value:
        return _ALL_BITS
    return 0 if value == NO_CAPABILITIES else mask_of(split_list(value))


def kept_capabilities(config: Mapping[str, str]) -> int:
    """Return the bit mask of the capabilities that an application may have. Raises InvalidSetting."""
    try:
        return _parse(config.get("oci.capabilities", ""))
    except ValueError as error:  # An import can bring any value.
        raise InvalidSetting(f"Invalid oci.capabilities: {error}") from None


def sysctls(config: Mapping[str, str]) -> dict[str, str]:
    """Return the sysctls that keep an unprivileged application from regaining capabilities. Raises InvalidSetting.

    A process has all capabilities in a user namespace that it creates. Docker also requires SYS_ADMIN for that.
    """
    return {} if kept_capabilities(config) & mask_of(["SYS_ADMIN"]) else {"user.max_user_namespaces": "0"}


def is_read_only(config: Mapping[str, str]) -> bool:
    """Return whether an application has `oci.readonly`."""
    return is_true(config.get("oci.readonly"))
