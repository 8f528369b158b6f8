"""Read and validate the `security.syscalls.*` and `raw.seccomp` keys, including their legacy names."""

from collections.abc import Mapping

from lxdnode.drivers.config import InvalidKey, is_true

_PREFIX = "security.syscalls."
_ALIASES = {
    "allow": "whitelist",
    "deny": "blacklist",
    "deny_compat": "blacklist_compat",
    "deny_default": "blacklist_default",
}
"""Maps each key to its name before LXD 4.4."""
_INTERCEPTIONS = ("mknod", "sched_setscheduler", "setxattr", "sysinfo")


def interceptions(config: Mapping[str, str]) -> list[str]:
    """Return the names of the enabled `security.syscalls.intercept.*` keys that a container needs."""
    needed = ("sysinfo",) if is_true(config.get("security.privileged")) else _INTERCEPTIONS
    return [name for name in needed if is_true(config.get(f"{_PREFIX}intercept.{name}"))]


def key_in_use(config: Mapping[str, str], name: str) -> str:
    """Return the name under which a `security.syscalls.*` key is configured: legacy if set, else current.

    Args:
        name: `allow`, `deny`, `deny_compat` or `deny_default`. The legacy names use `whitelist` and `blacklist`.
    """
    old = _PREFIX + _ALIASES[name]
    return old if config.get(old) else _PREFIX + name


def key_value(config: Mapping[str, str], name: str) -> str:
    """Return the value of `security.syscalls.NAME` or its legacy alias, or "" if neither is set."""
    return config.get(key_in_use(config, name), "")


def validate(config: Mapping[str, str]) -> None:
    """Check that a container's seccomp keys do not contradict each other.

    Raises:
        InvalidKey: Mutually exclusive keys are set.
    """
    for new, old in _ALIASES.items():
        if config.get(_PREFIX + new) and config.get(_PREFIX + old):
            raise InvalidKey(f"Mutually exclusive keys {_PREFIX}{new} and {_PREFIX}{old} are set")
    allows = key_value(config, "allow")
    denies = key_value(config, "deny") or any(
        is_true(key_value(config, name)) for name in ("deny_default", "deny_compat")
    )
    if config.get("raw.seccomp") and (allows or denies or interceptions(config)):
        raise InvalidKey("raw.seccomp is mutually exclusive with security.syscalls*")
    if allows and interceptions(config):
        raise InvalidKey(f"{key_in_use(config, 'allow')} is mutually exclusive with {_PREFIX}intercept.*")
    if allows and denies:
        key = key_in_use(config, "allow")
        raise InvalidKey(
            f"{key} is mutually exclusive with {_PREFIX}{'deny' if key.endswith('allow') else 'blacklist'}*"
        )
