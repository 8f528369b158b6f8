"""Translate `cap_add`, `cap_drop` and `security_opt` into keys. The functions are pure, and raise ValueError."""

import re
from collections.abc import Iterable

from lxdnode.drivers.oci.hardening import CAPABILITIES, NO_CAPABILITIES, capability_name

_ALL = "ALL"
_DOCKER_CAPABILITIES = frozenset(
    """
    AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD NET_BIND_SERVICE NET_RAW SETFCAP SETGID SETPCAP SETUID
    SYS_CHROOT
    """.split()
)
"""What a container has in Docker, unless it asks for more or less."""
_HOST_CAPABILITIES = frozenset("SYS_MODULE SYS_TIME SYS_RAWIO SYS_PACCT SYSLOG MAC_ADMIN BPF PERFMON".split())
"""Root in a container has all capabilities, but these have no effect in a user namespace."""
_SECURITY_ALTERNATIVES = {
    "apparmor": "Remove it. The default profile allows more than Docker's, and raw.apparmor adds rules to it",
    "seccomp": "Remove it. The default filter allows more than Docker's, and security.syscalls.deny adds to it",
}


def _names(given: Iterable[str]) -> set[str]:
    return {_ALL if name.upper() == _ALL else capability_name(name) for name in given}


def check_added(added: Iterable[str]) -> dict[str, str]:
    """Raise ValueError if `cap_add` names a capability that acts on the host.

    The other capabilities need no configuration, because a container has them by default.
    """
    names = _names(added)
    if _ALL in names:
        raise ValueError(
            "ALL is not supported, because some capabilities act on the host. "
            "Name the capabilities that the service needs"
        )
    if refused := sorted(names & _HOST_CAPABILITIES):
        raise ValueError(
            f"not supported: {', '.join(refused)}. These capabilities act on the host. Remove them, "
            "and do that work on the host, for example by loading a kernel module there"
        )
    return {}


def capabilities(dropped: Iterable[str], added: Iterable[str]) -> dict[str, str]:
    """Return the keys for `cap_drop`, which removes capabilities from Docker's default set. `cap_add` overrides it."""
    names = _names(dropped)
    kept = set[str]() if _ALL in names else set(_DOCKER_CAPABILITIES - names)
    kept |= {name.upper().removeprefix("CAP_") for name in added}.intersection(CAPABILITIES)
    return {"oci.capabilities": ",".join(sorted(kept)) or NO_CAPABILITIES}


def security_options(options: Iterable[str]) -> dict[str, str]:
    """Return the keys for `security_opt`. A value follows the name after `:` or `=`."""
    keys = {}
    for option in options:
        name, value = [*re.split("[:=]", option, maxsplit=1), "true"][:2]
        if name == "no-new-privileges":
            if value.lower() not in ("true", "t", "1", "false", "f", "0"):
                raise ValueError(f'invalid option "{option}". Write no-new-privileges:true')
            keys["oci.no_new_privileges"] = "true" if value.lower() in ("true", "t", "1") else "false"
        elif (name, value) != ("label", "disable"):  # No container has an SELinux label.
            remedy = _SECURITY_ALTERNATIVES.get(name, "Use no-new-privileges, cap_drop or read_only instead")
            raise ValueError(f'"{option}" is not supported. {remedy}')
    return keys
