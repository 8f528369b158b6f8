"""Advice on what to use instead of each unsupported setting of a Compose file."""

from collections.abc import Iterable

_BY_NAMES = {
    "build": "Build the image, push it to a registry, and name it in the setting image",
    "privileged": "Remove it. Root has all capabilities within its container, "
    'and "lxd-node config device add" gives it a device of the host',
    "network_mode": "Use networks, on which services find each other by name, and publish ports",
    "volumes_from": "Mount a named volume in both services",
    "devices device_cgroup_rules": 'Remove it, and add the device with "lxd-node config device add" afterwards',
    "gpus runtime": 'Remove it. For a GPU, run "lxd-node config device add INSTANCE gpu gpu" afterwards',
    "pid": 'Run both programs in one service. To watch other processes, use "lxd-node compose exec", or the host',
    "ipc": "Remove it. To share memory, mount a named volume at /dev/shm in both services",
    "uts": "Set hostname instead",
    "userns_mode": "Remove it, because every container has a user namespace. For the host's IDs, use raw.idmap",
    "platform": "Remove it, and use an image that exists for the architecture of the members",
    "group_add": 'Name the group in user, as in "1000:44", or add the user to it in the image\'s /etc/group',
    "cgroup cgroup_parent": "Remove it. To limit several services together, use the limits of a project",
    "cpu_count cpu_percent cpu_period cpu_quota cpu_rt_period cpu_rt_runtime": "Use cpus instead",
    "cpu_shares": 'Use cpus, or set limits.cpu.priority with "lxd-node config set" afterwards',
    "mem_reservation oom_kill_disable oom_score_adj": "Remove it, and limit the other services with mem_limit",
    "memswap_limit mem_swappiness": 'Use mem_limit, and set limits.memory.swap with "lxd-node config set" afterwards',
    "reservations": 'Use limits instead. For a GPU, run "lxd-node config device add INSTANCE gpu gpu" afterwards',
    "blkio_config": "Remove it, and set limits.read or limits.write on the instance's disks afterwards",
    "storage_opt": "Remove it, and set size on the root disk of the instance or of its profile",
    "dns_opt": "Set the variable RES_OPTIONS, or mount a file at /etc/resolv.conf",
    "external_links": "Put both services on an external network",
    "mac_address": "Remove it. An instance keeps the MAC address that it gets at its creation",
    "ipam ipv4_address ipv6_address link_local_ips": "Remove it, and reach the services by their names. "
    'For a certain subnet, use an external network: "lxd-node network create NAME --type=overlay ipv4.address=CIDR"',
    "priority gw_priority": "Remove it. For a network that must not have the default route, set internal",
    "placement": 'Remove it. A stack runs on one member, and "lxd-node move" moves it to another member',
    "update_config rollback_config": "Remove it. An update that fails is always rolled back",
    "endpoint_mode": "Remove it. The name of a service resolves to the address of its instance",
    "annotations": "Use labels instead",
    "develop": 'Remove it, and run "lxd-node compose up" after a change',
    "post_start pre_stop": "Put the command into a script that is the entrypoint, or into a job in depends_on",
    "propagation shared rshared slave rslave": "Remove it, "
    'or add a disk that has propagation with "lxd-node config device add" afterwards',
    "type device o": "Mount the file system on the host, and use a bind mount of that path",
}
_ALTERNATIVES = {name: text for names, text in _BY_NAMES.items() for name in names.split()}


def alternative(names: Iterable[str], otherwise: str) -> str:
    """Return what to do instead of using some settings, or `otherwise` for a setting without an alternative."""
    return ". ".join(dict.fromkeys(_ALTERNATIVES.get(name, otherwise) for name in names))
