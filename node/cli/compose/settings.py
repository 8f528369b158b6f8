"""Translate the settings of one service into instance keys. The functions are pure, and raise ValueError.

The input is what `docker-compose config` prints. Version 2 prints only the long syntax, whereas version 1.29 prints
some ports and mounts in a canonical short one.
"""

import math
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lxdnode.drivers.oci.invocation import check_host_name
from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Port, Tmpfs
from lxdnode.node.cli.compose import privileges
from lxdnode.node.cli.compose.alternatives import alternative
from lxdnode.node.cli.compose.model import GRACE, Json

Keys = dict[str, str]

_SECONDS = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "µs": 1e-6, "ns": 1e-9}
_RESTARTS = {"no": "false", "always": "true", "unless-stopped": "true", "on-failure": "on-failure"}
_RESTART_CONDITIONS = {"any": "always", "none": "no", "on-failure": "on-failure"}
_TMPFS_SWITCHES = {"rw": "ro", "exec": "noexec", "suid": "nosuid"}
"""The options of a tmpfs that cancel an earlier one."""


def only(given: Mapping[str, Any], *known: str) -> None:
    """Raise ValueError if a section of a Compose file has settings other than the `known` ones.

    Extensions (`x-...`) and empty settings are ignored.
    """
    unknown = [key for key, value in given.items() if key not in known and not key.startswith("x-") and value]
    if unknown:
        remedy = alternative(unknown, f"Use only: {', '.join(known)}")
        raise ValueError(f"not supported: {', '.join(unknown)}. {remedy}")


def seconds(duration: object) -> int:
    """Return a duration such as `1m30s` in whole seconds, rounded up."""
    parts = re.findall(r"([0-9.]+)(h|ms|us|µs|ns|m|s)", str(duration))
    if "".join(map("".join, parts)) != duration:
        raise ValueError(f'invalid duration "{duration}". Write it like 1m30s')
    return math.ceil(sum(float(number) * _SECONDS[unit] for number, unit in parts))


def size(text: object) -> int:
    """Return a size such as `1.5g` in bytes. Docker's units are powers of 1024."""
    match = re.fullmatch(r"([0-9.]+) ?([kmgt]?)i?b?", str(text).lower())
    if not match:
        raise ValueError(f'invalid size "{text}". Write it like 512m')
    return int(float(match[1]) * 1024 ** " kmgt".index(match[2] or " "))


def listed(value: Any) -> list[Any]:
    """Return the value of a setting as a list. The value may be a list, a single string, or unset."""
    return [value] if isinstance(value, str) else list(value or ())


def port(entry: Json | str | int) -> Port:
    """Parse an entry of a service's `ports`."""
    if isinstance(entry, dict):
        only(entry, "target", "published", "protocol", "host_ip", "mode", "name", "app_protocol")
        host = str(entry.get("published") or "")
        result = Port(host, str(entry["target"]), entry.get("protocol") or "tcp", entry.get("host_ip") or "")
    else:
        text, _, protocol = str(entry).partition("/")
        address, host, container = ["", "", *text.rsplit(":", 2)][-3:]
        result = Port(host, container, protocol or "tcp", address.strip("[]"))
    application_spec.devices([result])
    return result


def mount(entry: Json | str) -> Json:
    """Return an entry of `volumes` in the long syntax."""
    if isinstance(entry, dict):
        only(entry, "type", "source", "target", "read_only", "bind", "volume", "tmpfs", "consistency")
        only(entry.get("bind") or {}, "create_host_path", "selinux")
        only(entry.get("volume") or {}, "nocopy", "subpath")
        return entry
    source, target, mode = [*entry.split(":"), ""][:3] if ":" in entry else ("", entry, "")
    flags = dict.fromkeys(filter(None, mode.split(",")), True)
    only(flags, "ro", "rw", "z", "Z", "nocopy", "cached", "delegated", "consistent")
    kind = "bind" if source.startswith("/") else "volume"
    volume = {"nocopy": "nocopy" in flags}
    return {"type": kind, "source": source, "target": target, "read_only": "ro" in flags, "volume": volume}


def tmpfs(entry: str) -> Tmpfs:
    """Return an entry of `tmpfs`, such as `/run:size=1m,mode=755`. As in Docker, it is noexec and nosuid by default."""
    path, _, text = entry.partition(":")
    options = {"noexec": "true", "nosuid": "true"}
    for name, _, value in (option.partition("=") for option in text.split(",") if option):
        options.pop(_TMPFS_SWITCHES.get(name, ""), None)
        options[name] = value or "true"
    only(options, "size", "mode", "uid", "gid", "nodev", *_TMPFS_SWITCHES, *_TMPFS_SWITCHES.values())
    for name, pattern in (("mode", "0?[0-7]{1,4}"), ("uid", "[0-9]+"), ("gid", "[0-9]+")):
        if not re.fullmatch(pattern, options.get(name, "0")):
            raise ValueError(f'invalid {name} "{options[name]}". Write it like mode=1777,uid=1000,gid=1000')
    return Tmpfs(
        path,
        size(options.get("size", 0)),
        options.get("mode", ""),
        "ro" in options,
        options.get("uid", ""),
        options.get("gid", ""),
        tuple(flag for flag in ("noexec", "nosuid") if flag in options),
    )


def tmpfs_mount(path: str, options: Json, read_only: bool) -> Tmpfs:
    """Translate an entry of a service's `volumes` that has the type `tmpfs`. `options` are its tmpfs options."""
    only(options, "size", "mode")
    mode = f"{options['mode']:o}" if options.get("mode") else ""
    return Tmpfs(path, size(options.get("size", 0)), mode, read_only, flags=("noexec", "nosuid"))


def command(service: Json) -> Keys:
    """Return the instance configuration for a service's `entrypoint` and `command`."""
    entrypoint, arguments = (
        shlex.join(shlex.split(value) if isinstance(value, str) else value or ())
        for value in (service.get("entrypoint"), service.get("command"))
    )
    if service.get("entrypoint") in ("", [], [""]):
        if not arguments:
            raise ValueError("an empty entrypoint needs a command")
        return {"oci.entrypoint": arguments}
    return {key: value for key, value in (("oci.entrypoint", entrypoint), ("oci.command", arguments)) if value}


def _user(text: object) -> Keys:
    return {key: name for key, name in zip(("oci.uid", "oci.gid"), str(text).split(":"), strict=False) if name}


def restart_policy(service: Json) -> str:
    """Return a service's policy as a value of `restart`, or "". As in Docker, `deploy.restart_policy` comes first."""
    policy = (service.get("deploy") or {}).get("restart_policy")
    if not policy:
        return str(service.get("restart") or "")
    only(policy, "condition", "max_attempts", "delay", "window")
    condition = policy.get("condition") or "any"
    name = str(_RESTART_CONDITIONS.get(condition, condition))
    if name not in _RESTARTS:
        raise ValueError(f'unknown condition "{condition}". Use one of: {", ".join(_RESTART_CONDITIONS)}')
    if not policy.get("max_attempts") or name == "no":
        return name
    if name != "on-failure":
        raise ValueError('max_attempts limits only the restarts after failures. Set "condition: on-failure"')
    return f"{name}:{policy['max_attempts']}"


def restart(policy: str, *, is_job: bool) -> Keys:
    """Return the instance configuration for a Compose restart policy, such as `always`. "" means no policy."""
    name = policy.partition(":")[0]
    if name and name not in _RESTARTS:
        raise ValueError(f'unknown policy "{policy}". Use one of: {", ".join(_RESTARTS)}')
    if is_job and _RESTARTS.get(name) == "true":
        raise ValueError(
            f'another service waits for this service to complete, but "{policy}" would restart it forever. Use "no"'
        )
    is_limited = re.fullmatch("on-failure:[1-9][0-9]{0,5}", policy)
    if policy not in ("", "on-failure:0", name) and not is_limited:  # To Docker, a limit of 0 is none.
        raise ValueError(f'invalid policy "{policy}". Only on-failure takes a number of restarts, as in on-failure:3')
    autorestart = policy if is_limited else _RESTARTS[name or "no"]
    if is_job:
        return {"boot.autorestart": autorestart, "boot.autostart": "false"}
    keys = {"boot.autorestart": autorestart} if name else {}
    return keys | ({"boot.autostart": "true"} if name == "always" else {})


def _healthcheck(check: Json) -> Keys:
    only(check, "test", "disable", "interval", "timeout", "retries", "start_period", "start_interval")
    test = ["CMD-SHELL", check["test"]] if isinstance(check.get("test"), str) else check.get("test") or []
    if check.get("disable") or test[:1] == ["NONE"]:
        return {"healthcheck": "false"}
    keys = {}
    if test:
        keys["healthcheck.command"] = shlex.join(
            ["/bin/sh", "-c", " ".join(test[1:])] if "SHELL" in test[0] else test[1:]
        )
    for name in ("interval", "timeout", "start_period"):
        if check.get(name) and seconds(check[name]):
            keys[f"healthcheck.{name}"] = str(min(seconds(check[name]), 3600))
    if check.get("retries"):
        keys["healthcheck.failure_count"] = str(check["retries"])
    return keys


def _cpus(count: object) -> Keys:
    return {"limits.cpu.allowance": f"{math.ceil(round(float(str(count)) * 100, 3))}ms/100ms"}


def _memory(limit: object) -> Keys:
    return {"limits.memory": str(size(limit))}


def _processes(limit: object) -> Keys:
    return {} if str(limit) == "-1" else {"limits.processes": str(limit)}


def _deploy(deploy: Json) -> Keys:
    only(deploy, "resources", "replicas", "mode", "restart_policy")
    if deploy.get("replicas", 1) != 1 or deploy.get("mode", "replicated") != "replicated":
        raise ValueError("a service has one instance. Remove replicas and mode, and add a service for each copy")
    resources = deploy.get("resources") or {}
    only(resources, "limits")
    limits = resources.get("limits") or {}
    translations = {"cpus": _cpus, "memory": _memory, "pids": _processes}
    only(limits, *translations)
    return {key: text for name, value in limits.items() if value for key, text in translations[name](value).items()}


def _ulimits(limits: Json) -> Keys:
    keys = {}
    for name, limit in limits.items():
        # Version 2 leaves out a limit of 0.
        pair = (limit.get("soft", 0), limit.get("hard", 0)) if isinstance(limit, dict) else (limit, limit)
        keys[f"limits.kernel.{name}"] = ":".join("unlimited" if int(bound) == -1 else str(bound) for bound in pair)
    return keys


def _one_of(*allowed: object, remedy: str) -> Callable[[Any], Keys]:
    def check(value: object) -> Keys:
        if value not in allowed:
            raise ValueError(f'"{value}" is not supported. {remedy}')
        return {}

    return check


def _host_name(key: str, name: str) -> Keys:
    check_host_name(name)  # It may be written into /etc/hosts.
    return {key: name}


def _logging(logging: Json) -> Keys:
    check = _one_of("json-file", "local", remedy='Remove the driver, and read the log with "lxd-node compose logs"')
    return check(logging.get("driver", "local"))


def _prefixed(prefix: str) -> Callable[[Json], Keys]:
    return lambda values: {prefix + name: str(value) for name, value in values.items() if value is not None}


_TRANSLATIONS: dict[str, Callable[[Any], Keys]] = {
    "cap_add": privileges.check_added,
    "cpus": _cpus,
    "cpuset": lambda cpus: {"limits.cpu": f"{cpus}-{cpus}" if str(cpus).isdigit() else cpus},
    "deploy": _deploy,
    "dns": lambda servers: {"oci.dns.nameservers": ",".join(listed(servers))},
    "dns_search": lambda domains: {"oci.dns.search": ",".join(listed(domains))},
    "domainname": lambda name: _host_name("oci.domainname", name),
    "environment": lambda values: application_spec.config(_prefixed("")(values)),
    "healthcheck": _healthcheck,
    "hostname": lambda name: _host_name("oci.hostname", name),
    "init": lambda _true: {"oci.init": "true"},
    "labels": _prefixed("user.label."),
    "logging": _logging,
    "mem_limit": _memory,
    "pids_limit": _processes,
    "pull_policy": _one_of("always", "missing", "if_not_present", remedy="Use missing or always"),
    "read_only": lambda _true: {"oci.readonly": "true"},
    "scale": _one_of(1, remedy="A service has one instance, so add a service for each copy"),
    "security_opt": privileges.security_options,
    "stop_grace_period": lambda duration: {GRACE: str(seconds(duration))},
    "stop_signal": lambda name: {"oci.stop_signal": str(name)},
    "sysctls": _prefixed("linux.sysctl."),
    "ulimits": _ulimits,
    "user": _user,
    "working_dir": lambda path: {"oci.cwd": path},
}
_ELSEWHERE = """cap_drop command configs container_name depends_on entrypoint extra_hosts image links networks ports
profiles restart secrets tmpfs volumes""".split()
_SATISFIED = ("expose", "shm_size", "stdin_open", "tty")
"""A network reaches all ports, /dev/shm has no size of its own, and the console is a terminal."""
DEFAULTS = {"oci.dns.embedded": "true", "oci.init": "false"}
"""The keys that give an instance Docker's defaults, where the daemon's defaults are different."""


def simple_settings(service: Json) -> Iterator[str]:
    """Yield the names of a service's settings that `translate` is responsible for, including unknown ones."""
    for name, value in service.items():
        is_set = bool(value) or (name in ("scale", "user") and value == 0)
        if name == "build" and service.get("image"):
            continue
        if is_set and name not in (*_ELSEWHERE, *_SATISFIED) and not name.startswith("x-"):
            yield name


def without_effect(service: Json) -> list[str]:
    """Return a service's settings that are accepted but ignored. They are too common in Compose files to refuse."""
    parts = (("logging", "options"), ("healthcheck", "start_interval"))
    found = [f"{name}.{part}" for name, part in parts if (service.get(name) or {}).get(part)]
    policy = (service.get("deploy") or {}).get("restart_policy") or {}
    return found + [f"deploy.restart_policy.{part}" for part in ("delay", "window") if policy.get(part)]


def translate(name: str, value: Any) -> Keys:
    """Return the instance keys for a Compose setting that can be translated without looking at other settings."""
    if name not in _TRANSLATIONS:
        remedy = alternative(
            [name], 'Remove it, and look for an instance key to add with "lxd-node config set" afterwards'
        )
        raise ValueError(f"not supported. {remedy}")
    return _TRANSLATIONS[name](value)
