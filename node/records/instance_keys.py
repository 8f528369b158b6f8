"""Define and validate the configuration keys of instances and profiles."""

import os
import re
import uuid
from collections.abc import Iterator, Mapping
from functools import partial

from lxdnode.drivers.config import (
    InvalidKey,
    Key,
    Table,
    address,
    anything,
    between,
    boolean,
    cpus,
    integer,
    is_false,
    is_true,
    list_of,
    memory,
    one_of,
    only_for,
    only_off,
    or_keywords,
    priority,
    size,
    stack_name,
    uint32,
)
from lxdnode.drivers.linux import seccomp_keys
from lxdnode.drivers.linux.idmap import parse_raw
from lxdnode.drivers.linux.limits import HUGE_PAGE_SIZES
from lxdnode.drivers.network.keys import domain_name
from lxdnode.drivers.oci.hardening import check_capabilities
from lxdnode.drivers.oci.invocation import check_account, check_host_name
from lxdnode.drivers.oci.process import check_command, check_directory, check_signal, check_variable_names
from lxdnode.drivers.storage.keys import check_expiry
from lxdnode.drivers.storage.snapshot_keys import DEFAULT_PATTERN, check_backup_schedule, check_pattern, check_schedule
from lxdnode.node.records import healthcheck_keys, ssh_keys

UNPRIVILEGED_ONLY = "LXD_UNPRIVILEGED_ONLY"
"""Daemon environment variable that, if `true`, requires every container to use a user namespace."""

FAILOVER, FAILOVER_INTERVAL, FAILOVER_STANDBY = (f"cluster.failover{part}" for part in ("", ".interval", ".standby"))
LEFT_FULL_POOL = "volatile.left_full_pool"
CLUSTER_GROUP = "volatile.cluster.group"
PLACEMENT_GROUP = "placement.group"
STACK = "stack.name"
INACTIVE_ALIASES = "volatile.inactive_aliases"
COMPOSE_ADDRESS = "user.compose.address"
"""The key in which `compose up` notes the fixed address of an instance's ports."""
START_PROTECTION = "security.protection.start"
DEFAULT_FAILOVER_INTERVAL = 10
DEFAULT_VM_MEMORY = "1GiB"
SYSCTL = "linux.sysctl."
_NAMESPACED_SYSCTLS = """
    net.* fs.mqueue.* kernel.domainname kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shm_rmid_forced
    kernel.shmall kernel.shmmax kernel.shmmni
""".split()
"""The sysctls of the network, IPC and UTS namespaces. In a privileged container any other would change the host."""
_SYSCTL_NAME = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)+")
_VM_ONLY = {
    "agent.nic_config": "whether the agent gives the NICs their configured names and MTUs",
    "limits.memory.hugepages": "whether its memory is in the host's huge pages",
    "migration.stateful": "whether its running state can be saved and moved",
    "raw.qemu": "arguments added to QEMU's",
    "security.agent.metrics": "whether metrics come from the agent, which is the default",
    "security.csm": "whether it boots with a legacy BIOS instead of UEFI",
    "security.secureboot": "whether UEFI requires a signed boot loader, which is the default",
    **dict.fromkeys(("boot.debug_edk2", "raw.qemu.conf", "security.sev", "security.sev.*"), "not supported"),
}
"""Keys for virtual machines, which LXD also ignores for containers. They appear in profiles shared with VMs."""
_LXD_STATE = """
    volatile.apply_nvram volatile.*.apply_quota volatile.*.ceph_rbd volatile.*.driver volatile.*.uuid
    volatile.*.last_state.created volatile.*.last_state.mtu volatile.*.last_state.vf.id volatile.*.last_state.vf.parent
    volatile.*.last_state.vf.spoofcheck volatile.*.last_state.vf.vlan
""".split()
"""Volatile keys of LXD that are accepted, but never read or written."""


def _restart_policy(value: str) -> None:
    if not re.fullmatch("on-failure(:[1-9][0-9]{0,5})?", value):
        boolean(value)


def _uuid(value: str) -> None:
    try:
        if value:
            uuid.UUID(value)
    except ValueError:
        raise ValueError("Invalid UUID") from None


def _one_line(value: str) -> None:
    if not value.replace("\t", " ").isprintable():
        raise ValueError(f"Invalid sysctl value {value!r}: it must be a single line")


_process_key = partial(Key, extension="instance_oci_entrypoint")
_resolver_key = partial(Key, extension="oci_network_config")
APPLICATION_KEYS = (
    Key(
        "oci.capabilities",
        check_capabilities,
        doc="Comma-separated capabilities to which an application and its commands are limited, or `none`",
    ),
    Key(
        "oci.command",
        check_command,
        secret=True,
        doc="Arguments after an application's entry point, with a shell's quoting",
    ),
    _process_key("oci.cwd", check_directory, doc="Working directory of an application, instead of its image's"),
    _resolver_key("oci.dns.domain", or_keywords(domain_name, ""), doc="Domain in an application's resolv.conf"),
    Key("oci.dns.embedded", boolean, "false", doc="Answer an application's DNS queries at 127.0.0.11, as Docker does"),
    _resolver_key(
        "oci.dns.nameservers",
        list_of(address),
        doc="Comma-separated DNS servers of an application, instead of its networks'",
    ),
    _resolver_key("oci.dns.search", list_of(domain_name), doc="Comma-separated first search domains of an application"),
    Key("oci.domainname", check_host_name, doc="Domain that follows an application's host name in its full name"),
    Key(
        "oci.empty_variables",
        check_variable_names,
        doc="Space-separated variables of an application that are set but empty, unless `environment.*` has a value",
    ),
    _process_key(
        "oci.entrypoint",
        check_command,
        secret=True,
        doc="Replaces an application's entry point and command, with a shell's quoting",
    ),
    _process_key("oci.gid", check_account, doc="GID or group name of an application, instead of its user's groups"),
    Key("oci.hostname", check_host_name, doc="Host name of an application, instead of its instance's name"),
    Key("oci.init", boolean, "true", doc="If false, an application is PID 1 itself. An init system always is"),
    Key(
        "oci.no_new_privileges",
        boolean,
        "false",
        doc="Whether setuid bits and file capabilities are ignored in an application",
    ),
    Key("oci.readonly", boolean, "false", doc="Whether an application's root file system is read-only"),
    Key("oci.stop_signal", check_signal, doc="Signal that asks an application to exit, instead of its image's"),
    _process_key("oci.uid", check_account, doc="UID or user name of an application, instead of its image's user"),
    Key("updates.discard_data", boolean, "false", live=True, doc="Update even if files in a `VOLUME` are lost"),
    Key("updates.rollback_volumes", boolean, "false", live=True, doc="A failed update also restores the volumes"),
    Key("updates.schedule", check_backup_schedule, live=True, doc="When to update a running application's image"),
)
INSTANCE_KEYS = Table(
    "Unknown configuration key: {key}",
    [
        Key(
            "boot.autostart",
            boolean,
            doc="Start the instance when the daemon starts; if unset, restore its last state",
        ),
        Key(
            "boot.autorestart",
            _restart_policy,
            live=True,
            extension="instance_auto_restart",
            doc="Start the instance again when it stops by itself, after a delay that grows from 1 to 60 seconds; "
            "with `on-failure`, only after a crash, and with `on-failure:N` at most N times in a row; "
            "if unset, only after a crash and with `cluster.failover`",
        ),
        Key("boot.autostart.delay", integer, "0", doc="Seconds to wait after this instance's start"),
        Key("boot.autostart.priority", integer, "0", doc="Instances with a higher value start first"),
        Key(FAILOVER, boolean, "false", live=True, doc="Restart the instance on another member if its member fails"),
        Key(
            FAILOVER_INTERVAL,
            between("replication interval", 5, 7 * 24 * 3600),
            str(DEFAULT_FAILOVER_INTERVAL),
            live=True,
            doc="Seconds between replications of the instance's btrfs and ZFS volumes, if they have changed",
        ),
        Key(
            FAILOVER_STANDBY, live=True, doc="The member that should hold the replica; by default, the cluster chooses"
        ),
        Key(
            "boot.host_shutdown_timeout",
            integer,
            "30",
            live=True,
            extension="container_host_shutdown_timeout",
            doc="Seconds to wait for a clean stop when the host goes down",
        ),
        Key(
            "boot.stop.priority",
            integer,
            "0",
            live=True,
            extension="container_stop_priority",
            doc="Instances with a higher value stop first",
        ),
        Key(
            "cloud-init.network-config",
            live=True,
            secret=True,
            extension="cloud_init",
            doc="cloud-init's network configuration",
        ),
        Key(
            ssh_keys.PREFIX + "*",
            ssh_keys.check_value,
            live=True,
            secret=True,
            extension="cloud_init_ssh_keys",
            doc="`USER:KEY`: a public key, `gh:ID` or `lp:ID` that cloud-init authorizes. `none` overrides a profile",
        ),
        Key("cloud-init.user-data", live=True, secret=True, extension="cloud_init", doc="cloud-init's user data"),
        Key("cloud-init.vendor-data", live=True, secret=True, extension="cloud_init", doc="cloud-init's vendor data"),
        Key(
            "cluster.evacuate",
            one_of("auto", "migrate", "live-migrate", "stop", "stateful-stop", "force-stop"),
            "auto",
            live=True,
            extension="clustering_evacuation",
            doc="What an evacuation of its member does with the instance",
        ),
        Key(
            PLACEMENT_GROUP,
            live=True,
            extension="instance_placement_groups",
            doc="The placement group that keeps it apart from or together with other instances",
        ),
        Key(
            "environment.*",
            live=True,
            secret=True,
            doc="Environment variables for init, commands and health checks. A value can have several lines",
        ),
        *healthcheck_keys.KEYS,
        Key("image.*", live=True, extension="container_image_properties", doc="Properties of the image"),
        Key("limits.cpu", cpus, live=True, doc="Number of CPUs, or a list of them (`0-1,3`)"),
        Key("limits.cpu.allowance", live=True, default="100%", doc="`50%` as a share, `25ms/100ms` as a hard limit"),
        Key("limits.cpu.priority", priority, "10", live=True, doc="Weight among instances of the same share"),
        Key("limits.disk.priority", priority, "5", live=True, doc="Weight of block I/O"),
        *(
            Key(f"limits.hugepages.{page}", size, live=True, extension="limits_hugepages", doc=f"Bytes of {page} pages")
            for page in HUGE_PAGE_SIZES
        ),
        Key("limits.kernel.*", extension="kernel_limits", doc="A resource limit of init: `soft:hard` or `unlimited`"),
        Key("limits.memory", memory, live=True, doc="A size, or a percentage of the host's memory"),
        Key("limits.memory.enforce", one_of("soft", "hard"), "hard", live=True, doc="Whether the limit is strict"),
        Key("limits.memory.swap", boolean, "true", live=True, doc="Whether memory may be swapped out"),
        Key("limits.memory.swap.priority", priority, "10", live=True, doc="Swap priority of the container's memory"),
        Key(
            "limits.network.priority",
            priority,
            "0",
            live=True,
            doc="Priority of outgoing traffic, if the kernel has the net_prio cgroup controller",
        ),
        Key(
            "limits.processes",
            integer,
            live=True,
            doc="Maximum number of processes; if unset, a quarter of the host's limit",
        ),
        Key("linux.kernel_modules", live=True, doc="Modules to load before the start, separated by commas"),
        *(
            Key(SYSCTL + name, _one_line, extension="linux_sysctl", doc="Value of this sysctl in the container")
            for name in _NAMESPACED_SYSCTLS
        ),
        Key(
            "migration.incremental.memory",
            boolean,
            "false",
            live=True,
            extension="migration_pre_copy",
            doc="Whether a live migration copies memory while the container still runs",
        ),
        Key(
            "migration.incremental.memory.goal",
            uint32,
            "70",
            live=True,
            extension="migration_pre_copy",
            doc="Percentage of memory that must be unchanged before the container is frozen",
        ),
        Key(
            "migration.incremental.memory.iterations",
            uint32,
            "10",
            live=True,
            extension="migration_pre_copy",
            doc="Maximum number of memory copies before the container is frozen",
        ),
        Key(
            "nvidia.driver.capabilities",
            default="compute,utility",
            extension="nvidia_runtime_config",
            doc="The driver libraries that `nvidia.runtime` passes",
        ),
        Key("nvidia.require.cuda", extension="nvidia_runtime_config", doc="Required CUDA version, as in `cuda>=12.0`"),
        Key("nvidia.require.driver", extension="nvidia_runtime_config", doc="Required driver, as in `driver>=535`"),
        Key("nvidia.runtime", boolean, "false", extension="nvidia_runtime", doc="Pass NVIDIA's runtime libraries"),
        *APPLICATION_KEYS,
        Key("raw.apparmor", live=True, doc="Lines added to the AppArmor profile, where the kernel has AppArmor"),
        Key(
            "raw.idmap",
            extension="id_map",
            doc="Extra ID mappings as `both|uid|gid HOST CONTAINER` lines, using host IDs that are delegated to root",
        ),
        Key("raw.lxc", doc="Lines added to the LXC configuration"),
        Key("raw.seccomp", extension="container_syscall_filtering", doc="The complete seccomp policy"),
        Key("security.devlxd", boolean, "true", live=True, extension="restrict_devlxd", doc="Whether /dev/lxd exists"),
        Key(
            "security.devlxd.images",
            boolean,
            "false",
            live=True,
            extension="devlxd_images",
            doc="Whether the guest may download public and cached images through /dev/lxd",
        ),
        Key("security.guestapi", boolean, "true", live=True, doc="Incus's name for `security.devlxd`"),
        Key("security.guestapi.images", boolean, "false", live=True, doc="Incus's name for `security.devlxd.images`"),
        Key("security.idmap.base", uint32, extension="id_map_base", doc="First host ID of an isolated ID map"),
        Key(
            "security.idmap.isolated",
            boolean,
            "false",
            extension="id_map",
            doc="Use an ID map that no other container shares",
        ),
        Key("security.idmap.size", uint32, extension="id_map", doc="Size of an isolated ID map"),
        Key("security.nesting", boolean, "false", doc="Whether containers may run inside"),
        Key("security.privileged", boolean, "false", doc="Run the container without a user namespace"),
        Key(
            "security.protection.delete",
            boolean,
            "false",
            live=True,
            extension="container_protection_delete",
            doc="Whether the instance is locked against deletion",
        ),
        Key(
            "security.protection.shift",
            boolean,
            "false",
            live=True,
            extension="container_protection_shift",
            doc="Whether a start is refused if it would change the owners of the root file system's files",
        ),
        Key(
            START_PROTECTION,
            boolean,
            "false",
            live=True,
            extension="instance_protection_start",
            doc="Whether starting and restarting the instance are refused",
        ),
        Key("security.syscalls.allow", doc="The only system calls that are allowed, one per line"),
        Key("security.syscalls.deny", doc="System calls to deny, one per line"),
        Key("security.syscalls.deny_compat", boolean, "false", doc="Deny calls that only 32-bit ABIs have"),
        Key("security.syscalls.deny_default", boolean, "true", doc="Deny the default list of system calls"),
        Key(
            "security.syscalls.intercept.mknod",
            boolean,
            "false",
            extension="container_syscall_intercept",
            doc="Let root in an unprivileged container create harmless device nodes, such as /dev/null",
        ),
        Key(
            "security.syscalls.intercept.sched_setscheduler",
            boolean,
            "false",
            extension="container_syscall_intercept_sched_setscheduler",
            doc="Let root in an unprivileged container use any scheduling policy, including real-time ones",
        ),
        Key(
            "security.syscalls.intercept.setxattr",
            boolean,
            "false",
            extension="container_syscall_intercept",
            doc="Let root in an unprivileged container set the attribute `trusted.overlay.opaque`",
        ),
        Key(
            "security.syscalls.intercept.sysinfo",
            boolean,
            "false",
            extension="container_syscall_intercept_sysinfo",
            doc="Make sysinfo(2) report the container's memory, swap, processes and uptime",
        ),
        Key(
            "security.syscalls.blacklist",
            extension="container_syscall_filtering",
            doc="Old name of `security.syscalls.deny`",
        ),
        Key(
            "security.syscalls.blacklist_compat",
            boolean,
            "false",
            extension="container_syscall_filtering",
            doc="Old name of `security.syscalls.deny_compat`",
        ),
        Key(
            "security.syscalls.blacklist_default",
            boolean,
            "true",
            extension="container_syscall_filtering",
            doc="Old name of `security.syscalls.deny_default`",
        ),
        Key(
            "security.syscalls.whitelist",
            extension="container_syscall_filtering",
            doc="Old name of `security.syscalls.allow`",
        ),
        Key(
            "snapshots.expiry",
            check_expiry,
            live=True,
            extension="snapshot_expiry",
            doc="How long snapshots are kept, such as `1d 12H`",
        ),
        Key(
            "snapshots.pattern",
            check_pattern,
            DEFAULT_PATTERN,
            live=True,
            extension="snapshot_scheduling",
            doc="pongo2 template for the names of snapshots; `%d` is the next number",
        ),
        Key(
            "backups.schedule",
            check_backup_schedule,
            live=True,
            doc="When to make off-site backups, instead of the project's or the server's schedule. `@never` opts out",
        ),
        Key("backups.test.command", live=True, secret=True, doc="Shell command that must succeed in a restored copy"),
        Key("backups.test.schedule", check_backup_schedule, "@weekly", live=True, doc="When to run the restore test"),
        Key(
            "backups.test.timeout",
            between("timeout", 1, 3600),
            "300",
            live=True,
            doc="Seconds for which the command of a restore test is repeated until it succeeds",
        ),
        Key(
            "snapshots.schedule",
            check_schedule,
            live=True,
            extension="snapshot_scheduling",
            doc="Cron expression or schedule aliases",
        ),
        Key(
            "snapshots.schedule.stopped",
            boolean,
            "false",
            live=True,
            extension="snapshot_scheduling",
            doc="Whether scheduled snapshots are also taken while the instance is stopped",
        ),
        Key(
            STACK,
            stack_name,
            live=True,
            doc="The stack of the instance. The instances of a stack move, fail over and are backed up together",
        ),
        Key("user.*", live=True, doc="Free text, readable inside through /dev/lxd"),
        Key("user.meta-data", live=True, secret=True, doc="Lines added to cloud-init's meta-data"),
        *(
            Key(f"user.{name}", live=True, secret=True, doc=f"Old name of `cloud-init.{name}`")
            for name in ("network-config", "user-data", "vendor-data")
        ),
        Key("volatile.apply_quota", size, doc="Root disk size to apply at the next start"),
        Key("volatile.apply_template", doc="The template trigger of the next start"),
        Key("volatile.base_image", doc="Fingerprint of the image"),
        Key("volatile.cloud-init.instance-id", doc="cloud-init runs its first-boot steps again when this changes"),
        Key("volatile.container.oci", boolean, doc="Whether this is an application container"),
        Key(CLUSTER_GROUP, doc="Cluster group that the instance was created in. Evacuations and failovers stay in it"),
        Key("volatile.evacuate.origin", doc="Member from which the instance was evacuated, and to which it returns"),
        Key("volatile.idmap.base", doc="First host ID of the ID map for the next start"),
        Key("volatile.idmap.current", extension="id_map_current", doc="ID map of the last start, as JSON"),
        Key("volatile.idmap.next", doc="ID map for the next start, as JSON"),
        Key("volatile.last_state.exit_status", doc="How the application ended last; 128 + N stands for signal N"),
        Key("volatile.last_state.idmap", doc="ID map by which the root file system is shifted on disk, as JSON"),
        Key("volatile.last_state.power", doc="Last known power state of the instance"),
        Key("volatile.last_state.ready", doc="Whether the guest has reported through devlxd that it is ready"),
        Key(INACTIVE_ALIASES, doc="DNS aliases in the profiles of a copy that do not lead to the copy"),
        Key(LEFT_FULL_POOL, doc="Full pool that made the instance move. Unset this key to allow another such move"),
        Key("volatile.unfinished_restore", doc="Off-site backup whose restore was interrupted. It prevents a start"),
        Key("volatile.uuid", _uuid, doc="Unique ID of the instance. A copy gets a new one"),
        Key("volatile.uuid.generation", doc="VM generation ID. A copy or a restore gives it a new value"),
        Key("volatile.vsock_id", doc="The vsock context ID of a virtual machine"),
        Key("volatile.*.host_name", anything, doc="Name of a NIC's interface on the host"),
        Key("volatile.*.hwaddr", anything, doc="Generated MAC address of a NIC"),
        Key("volatile.*.name", anything, doc="Generated name of a NIC inside the container"),
        *(Key(name, doc="State of LXD that may come with a backup or migration; not used") for name in _LXD_STATE),
        *(Key(name, doc=f"For a virtual machine: {doc}") for name, doc in _VM_ONLY.items()),
    ],
    ignored=[
        only_off("Interception of bpf", "security.syscalls.intercept.bpf"),
        only_off("Interception of mount", "security.syscalls.intercept.mount"),
        only_off("BPF delegation", "security.delegate_bpf"),
        only_off("Managing volumes through /dev/lxd", "security.devlxd.management.volumes"),
        only_off("Loading modules on demand", "linux.kernel_modules.load", off="boot"),
        only_off("Ubuntu Pro", "ubuntu_pro.guest_attach", off="off"),
        *only_for("the interception of bpf", "security.syscalls.intercept.bpf.devices", kind=boolean),
        *only_for("the interception of mount", "security.syscalls.intercept.mount.shift", kind=boolean),
        *only_for(
            "the interception of mount",
            "security.syscalls.intercept.mount.allowed",
            "security.syscalls.intercept.mount.fuse",
        ),
        *only_for("pinning each CPU of a virtual machine", "limits.cpu.pin_strategy"),
    ],
)
"""All configuration keys of an instance. A profile accepts the same keys, except `volatile.*`, `image.*` and
`stack.name`."""


def validate_config(config: Mapping[str, str], profile: bool = False) -> None:
    """Validate each key of a local or expanded configuration, and then the constraints between keys.

    Raises:
        InvalidKey: Validation failed. Messages match LXD's.
    """
    if profile:
        for name in sorted(config):
            for kind in ("volatile", "image"):
                if name.startswith(f"{kind}."):
                    raise InvalidKey(f"{kind.capitalize()} keys can only be set on instances")
    if profile and STACK in config:
        raise InvalidKey(
            f"{STACK} can only be set on instances, not on profiles. Set the key on each instance of the stack"
        )
    _check_sysctls(config)
    check_environment(config)
    INSTANCE_KEYS.validate(config)
    _check_allowance(config.get("limits.cpu.allowance", ""))
    _check_kernel_limits(config)
    seccomp_keys.validate(config)
    ssh_keys.validate(config)
    _check_raw_lxc(config.get("raw.lxc", ""))
    if os.environ.get(UNPRIVILEGED_ONLY) == "true":
        _check_unprivileged(config)


def allows_guest_api(config: Mapping[str, str]) -> bool:
    """Return whether an instance may use /dev/lxd. `false` under either name of the key forbids it."""
    return not (is_false(config.get("security.devlxd")) or is_false(config.get("security.guestapi")))


def allows_guest_images(config: Mapping[str, str]) -> bool:
    """Return whether an instance may download images through /dev/lxd. `false` under either name forbids it."""
    values = (config.get("security.devlxd.images"), config.get("security.guestapi.images"))
    return any(map(is_true, values)) and not any(map(is_false, values))


def check_environment(config: Mapping[str, str]) -> None:
    """Raise InvalidKey if no process can have one of the `environment.*` variables. The message omits its value."""
    for key, value in config.items():
        if value and key.startswith("environment.") and (key == "environment." or "=" in key or "\0" in key + value):
            name = key.partition("=")[0].partition("\0")[0]
            raise InvalidKey(f'Invalid key "{name}": a variable needs a name without "=", and cannot contain NUL bytes')


def _check_sysctls(config: Mapping[str, str]) -> None:
    for key in sorted(key for key in config if key.startswith(SYSCTL)):
        if not _SYSCTL_NAME.fullmatch(key.removeprefix(SYSCTL)):
            raise InvalidKey(f'Invalid configuration key "{key}": expected a name such as {SYSCTL}net.ipv4.ip_forward')
        if INSTANCE_KEYS.find(key) is None:
            raise InvalidKey(
                f'Cannot set "{key}": this sysctl is not namespaced, so it would apply to the whole host. '
                "Set it on the host instead"
            )


def _check_allowance(value: str) -> None:
    if value:
        parse_allowance(value)


def parse_allowance(value: str) -> tuple[int, int] | int:
    """Parse `limits.cpu.allowance`: `50%` gives 50, and `25ms/100ms` gives (quota, period) in milliseconds.

    Raises:
        InvalidKey: The value has neither form.
    """
    if match := _SHARE.fullmatch(value):
        return int(match[1])
    if match := _HARD.fullmatch(value):
        return int(match[1]), int(match[2])
    raise InvalidKey(f"Invalid allowance: {value}")


_SHARE = re.compile(r"([0-9]{1,9})%")
_HARD = re.compile(r"([0-9]{1,9})(?:ms)?/([0-9]{1,9})(?:ms)?")
_KERNEL_LIMIT = re.compile(r"(?:([0-9]+)|unlimited)(?::(?:([0-9]+)|unlimited))?")


def _is_kernel_limit(value: str) -> bool:
    match = _KERNEL_LIMIT.fullmatch(value)
    return match is not None and all(not part or int(part) < 1 << 64 for part in match.groups())


def _check_kernel_limits(config: Mapping[str, str]) -> None:
    """Check that `limits.kernel.*` values are `soft:hard` or a single limit, with LXD's message for liblxc errors."""
    for key, value in config.items():
        if key.startswith("limits.kernel.") and value and not _is_kernel_limit(value):
            raise InvalidKey(f"Failed to set LXC config: lxc.prlimit.{key.removeprefix('limits.kernel.')}={value}")


_FORBIDDEN_RAW_LXC = {
    "lxc.logfile": "Setting lxc.logfile is not allowed",
    "lxc.log.file": "Setting lxc.logfile is not allowed",
    "lxc.syslog": "Setting lxc.log.syslog is not allowed",
    "lxc.log.syslog": "Setting lxc.log.syslog is not allowed",
    "lxc.ephemeral": "Setting lxc.ephemeral is not allowed",
    # The daemon finds the cgroup by name.
    "lxc.cgroup.dir.container": "Setting lxc.cgroup.dir.container is not allowed",
}
_PRLIMIT_ERROR = (
    'Process limits should be set via "limits.kernel.[limit name]" and not directly via "lxc.prlimit.[limit name]"'
)


def _raw_lxc_keys(text: str) -> Iterator[str]:
    """Yield the lowercased key of each `raw.lxc` line, raising InvalidKey for a line without one."""
    for line in text.splitlines():
        if not line.strip() or line.lstrip().startswith("#"):
            continue
        if "=" not in line:
            raise InvalidKey(f"Invalid raw.lxc line: {line}")
        yield line.split("=", 1)[0].strip().lower()


def _check_raw_lxc(text: str) -> None:
    for name in _raw_lxc_keys(text):
        if name in _FORBIDDEN_RAW_LXC:
            raise InvalidKey(_FORBIDDEN_RAW_LXC[name])
        if name.startswith("lxc.prlimit."):
            raise InvalidKey(_PRLIMIT_ERROR)
        if name.startswith("lxc.net.") and not _is_address_of_interface(name):
            raise InvalidKey("Only interface-specific ipv4/ipv6 lxc.net. keys are allowed")


def _check_unprivileged(config: Mapping[str, str]) -> None:
    """Reject configuration that would give a container the host's root user."""
    only = "LXD was configured to only allow unprivileged containers"
    if is_true(config.get("security.privileged")):
        raise InvalidKey(only)
    for entry in parse_raw(config.get("raw.idmap", "")):
        if entry.Hostid == 0:
            raise InvalidKey(f"Cannot map root user into container as {only}")
    for name in _raw_lxc_keys(config.get("raw.lxc", "")):
        if name in ("lxc.idmap", "lxc.id_map", "lxc.include"):
            raise InvalidKey(f"{name} can't be set in raw.lxc as {only}")


def _is_address_of_interface(name: str) -> bool:
    parts = name.split(".")
    return (
        len(parts) == 5 and parts[2].isdigit() and parts[3] in ("ipv4", "ipv6") and parts[4] in ("address", "gateway")
    )
