"""Build a container's seccomp policy, in liblxc's format, from `security.syscalls.*` and `raw.seccomp`."""

import ctypes
from collections.abc import Mapping
from functools import cache

from lxdnode.drivers.config import InvalidKey, is_false, is_true
from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.linux.seccomp_keys import interceptions, key_in_use, key_value, validate

_DEFAULT_POLICY = """\
reject_force_umount
[all]
kexec_load errno 38
open_by_handle_at errno 38
init_module errno 38
finit_module errno 38
delete_module errno 38
ioctl errno 25 [1,0x50009401,SCMP_CMP_MASKED_EQ,0xffffffff]
ioctl errno 25 [1,0x5000940e,SCMP_CMP_MASKED_EQ,0xffffffff]
ioctl errno 25 [1,0x50009417,SCMP_CMP_MASKED_EQ,0xffffffff]
ioctl errno 25 [1,0x50009418,SCMP_CMP_MASKED_EQ,0xffffffff]
"""
"""LXD's default deny list, plus the four ioctls that create btrfs subvolumes, whose contents would escape quotas."""

_COMPAT_CALLS = """
    _llseek _newselect fadvise64_64 fcntl64 fstat64 fstatat64 fstatfs64 ftruncate64 io_pgetevents_time64 ipc lstat64
    mmap2 ppoll_time64 pselect6_time64 readdir recvmmsg_time64 rt_sigtimedwait_time64 sendfile64 sigaction signal
    sigpending sigprocmask sigreturn socketcall stat64 statfs64 truncate64 ugetrlimit
""".split()
"""System calls that exist only in the 32-bit ABI (i386 or arm) of the `_COMPAT_ARCHITECTURES`.

liblxc applies each rule to every ABI, whatever its section, so a shared call cannot be denied for just one. LXD lists
kernel function names (`compat_sys_ioctl`) instead, which libseccomp does not know, so they deny nothing.
"""
_COMPAT_ARCHITECTURES = ("x86_64", "aarch64")
_UNKNOWN_CALL = -1
_NOTIFY_RULES = {
    "mknod": {"mknod": "[1,8192,SCMP_CMP_MASKED_EQ,61440]", "mknodat": "[2,8192,SCMP_CMP_MASKED_EQ,61440]"},
    "setxattr": {"setxattr": "[3,1,SCMP_CMP_EQ]", "lsetxattr": "[3,1,SCMP_CMP_EQ]"},
    "sched_setscheduler": {"sched_setscheduler": ""},
    "sysinfo": {"sysinfo": ""},
}
"""The calls of each interception key, with their conditions: only character devices, and only one-byte attributes."""


def policy(config: Mapping[str, str], architecture: str) -> str:
    """Return the text of the policy file, or "" if the container has no filter.

    Args:
        config: The container's expanded configuration.
        architecture: The container's architecture, such as `x86_64`.

    Raises:
        DriverError: A requested restriction would not be enforced.
    """
    try:
        validate(config)  # A profile change may have stored a contradiction.
    except InvalidKey as error:
        raise DriverError(f"Cannot build the seccomp policy: {error}") from None
    if config.get("raw.seccomp"):
        return config["raw.seccomp"]
    if allowed := key_value(config, "allow"):
        return f"2\nwhitelist\n[all]\n{allowed}\n"
    rules = "" if is_false(key_value(config, "deny_default")) else _DEFAULT_POLICY
    if is_true(key_value(config, "deny_compat")):
        rules += _compat_rules(key_in_use(config, "deny_compat"), architecture)
    if denied := key_value(config, "deny"):
        _check_names(key_in_use(config, "deny"), denied)
        rules += f"[all]\n{denied}\n"
    rules += _notify_rules(config, denied)
    return f"2\nblacklist\n{rules}" if rules else ""


def _notify_rules(config: Mapping[str, str], denied: str) -> str:
    """Return the rules for intercepted system calls. A call that is named in the deny list is not intercepted."""
    excluded = {line.strip().partition(" ")[0] for line in denied.splitlines()}
    calls = {call: condition for name in interceptions(config) for call, condition in _NOTIFY_RULES[name].items()}
    rules = [f"{call} notify {condition}".strip() for call, condition in calls.items() if call not in excluded]
    return "\n".join(["[all]", *rules, ""]) if rules else ""


def _compat_rules(key: str, architecture: str) -> str:
    if architecture not in _COMPAT_ARCHITECTURES:
        raise DriverError(f'Cannot enforce "{key}" in a container of architecture {architecture}. Unset the key')
    return "[all]\n" + "".join(f"{call} errno 38\n" for call in _COMPAT_CALLS)


def _check_names(key: str, rules: str) -> None:
    """Reject unknown system call names. liblxc would skip them, leaving a misspelled call allowed."""
    for line in rules.splitlines():
        name = line.strip().partition(" ")[0]
        if not name or name.startswith(("#", "[")) or name == "reject_force_umount":
            continue
        if _libseccomp().seccomp_syscall_resolve_name(name.encode()) == _UNKNOWN_CALL:
            raise DriverError(
                f'Cannot enforce "{key}": libseccomp does not know the system call "{name}". '
                "Correct or remove it, and write one call per line"
            )


@cache
def _libseccomp() -> ctypes.CDLL:
    return ctypes.CDLL("libseccomp.so.2")  # A dependency of liblxc.
