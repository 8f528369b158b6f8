"""Definitions, defaults and validation of the server configuration keys."""

import base64
import hashlib
import hmac
import re
import secrets
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_address
from urllib.parse import urlsplit

from lxdnode.drivers.config import (
    Key,
    Table,
    accepts,
    between,
    boolean,
    is_true,
    one_of,
    only_for,
    only_off,
    parse_integer,
)
from lxdnode.drivers.images import compressors
from lxdnode.drivers.images.architectures import canonical
from lxdnode.drivers.qemu.layout import CPU_PATTERN
from lxdnode.drivers.storage.keys import check_expiry
from lxdnode.drivers.storage.snapshot_keys import check_backup_schedule
from lxdnode.node.settings import acme_keys, oidc
from lxdnode.node.settings.addresses import with_port as with_port


@accepts("bool")
def _boolean(value: str) -> None:
    try:
        boolean(value)
    except ValueError:
        raise ValueError("invalid boolean") from None


@accepts("integer")
def _integer(value: str) -> None:
    try:
        parse_integer(value)
    except ValueError:
        raise ValueError("invalid integer") from None


@accepts("integer")
def _threshold(value: str) -> None:
    _integer(value)
    # LXD's heartbeat interval is 4 s, and clients expect this limit.
    if value and int(value) <= 4:
        raise ValueError("value must be greater than '4'")


@accepts("integer")
def _not_negative(value: str) -> None:
    _integer(value)
    if value and int(value) < 0:
        raise ValueError("value must not be negative")


@accepts("integer")
def _minutes(value: str) -> None:
    _integer(value)
    if int(value) < 0:
        raise ValueError("the number of minutes must not be negative")


LOGIN_EXPIRY = "core.ui_login_hours"
LOGIN_IDLE = "core.ui_idle_minutes"
HEALING_THRESHOLD, WATCHDOG_DEVICE = "cluster.healing_threshold", "cluster.watchdog_device"
OVERLAY_ENCRYPTION = "network.overlay.encryption"
VM_STATEFUL = "instances.migration.stateful"
VM_EMULATION = "instances.vm.emulation"
SECOND_FACTOR = "core.ui_second_factor"
VM_VSOCK_BACKEND = "instances.vm.vsock_backend"
HEALING_BOOT_GRACE = "cluster.healing_boot_grace"
HEALING_RESTART_GRACE = "cluster.healing_restart_grace"
MIN_HEALING_THRESHOLD = 5
RECOMMENDED_HEALING_THRESHOLD = "30"


@accepts("number of minutes")
def _idle_minutes(value: str) -> None:
    _integer(value)
    if value and int(value) != 0 and not 5 <= int(value) <= 60 * 24 * 365:
        raise ValueError("value must be 0, or from 5 minutes to a year")


@accepts("integer")
def _healing_threshold(value: str) -> None:
    _integer(value)
    if value and int(value) != 0 and int(value) < MIN_HEALING_THRESHOLD:
        raise ValueError(f"value must be 0, or at least {MIN_HEALING_THRESHOLD} seconds")


def _watchdog(value: str) -> None:
    if value and not re.fullmatch(r"/dev/watchdog\d*", value):
        raise ValueError("value must be a watchdog device, such as /dev/watchdog")


def _program(value: str) -> None:
    if value and not value.startswith("/"):
        raise ValueError("value must be the absolute path of a program")


def _cpu_model(value: str) -> None:
    if value and not re.match(CPU_PATTERN, value):
        raise ValueError("value must be a CPU model of QEMU with optional flags, such as Haswell-noTSX,+md-clear")


def _voters(value: str) -> None:
    _integer(value)
    if value and int(value) not in (1, 3, 5, 7):
        raise ValueError("value must be one of 1, 3, 5, 7")


@accepts("integer")
def _standbys(value: str) -> None:
    _integer(value)
    if value and not 0 <= int(value) <= 5:
        raise ValueError("value must be between 0 and 5")


@accepts("integer")
def _image_copies(value: str) -> None:
    _integer(value)
    if value and int(value) < 1 and int(value) != -1:
        raise ValueError("Invalid value for image replica count: use at least 1, or -1 for all members")


@accepts("integer")
def _seconds(value: str) -> None:
    _integer(value)
    if value and int(value) <= 0:
        raise ValueError("value must be greater than '0'")


TRASH_RETENTION = "trash.retention"
IMAGE_COPIES = "cluster.images_minimal_replica"
DEFAULT_ARCHITECTURE = "images.default_architecture"
DAEMON_STORAGE = {"storage.backups_volume": "backups", "storage.images_volume": "images"}
"""The server keys that put the member's images or backups on a custom volume instead of in the state directory."""


def _server(value: str) -> None:
    parts = urlsplit(value)
    if value and (parts.scheme not in ("http", "https") or not parts.hostname):
        raise ValueError("value must be a URL such as https://server.example.com")


def _maas_key(value: str) -> None:
    if value and len(value.split(":")) != 3:
        raise ValueError("value must have three parts separated by colons, as shown by MAAS")


def _identity_key(value: str) -> None:
    try:
        raw = base64.b64decode(value, validate=True)
    except ValueError:
        raise ValueError("cannot decode base64 key") from None
    if value and len(raw) != 32:
        raise ValueError(f"wrong length for key, got {len(raw)} want 32")


def _volume(value: str) -> None:
    if value and value.count("/") != 1:
        raise ValueError("Invalid syntax for volume, must be <pool>/<volume>")


def _architecture(value: str) -> None:
    if value:
        canonical(value)


def _compressor(value: str) -> None:
    if value:
        compressors.check(value)


def _own_address(value: str) -> None:
    if value and is_wildcard(with_port(value)):
        raise ValueError("Wildcard addresses aren't allowed: other members need a specific address to connect to")


def plain_address(text: str) -> IPv4Address | IPv6Address:
    """Parse an IP address. An IPv4-mapped address, as a dual-stack socket reports it, becomes an IPv4 address."""
    address = ip_address(text)
    return (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address


def trusted_proxies(value: str) -> list[IPv4Address | IPv6Address]:
    """Parse the value of `core.https_trusted_proxy`, or raise ValueError."""
    return [plain_address(address.strip()) for address in value.split(",") if address.strip()]


def _proxies(value: str) -> None:
    trusted_proxies(value)


def _deprecated(default: str) -> Callable[[str], None]:
    def check(value: str) -> None:
        if value not in ("", default):
            raise ValueError("deprecated: use storage pool configuration")

    return check


_DEPRECATED = {
    "lvm_fstype": "ext4",
    "lvm_mount_options": "discard",
    "lvm_thinpool_name": "LXDThinPool",
    "lvm_vg_name": "",
    "lvm_volume_size": "10GiB",
    "zfs_pool_name": "",
    "zfs_remove_snapshots": "false",
    "zfs_use_refquota": "false",
}

SERVER_KEYS = Table(
    "unknown key",
    [
        *acme_keys.KEYS,
        Key(
            "backups.compression_algorithm",
            _compressor,
            "gzip",
            live=True,
            extension="backup_compression",
            doc="Compression program for backups, with its options, or none",
        ),
        Key(
            "backups.concurrency",
            between("number of backups", 1, 64),
            "2",
            live=True,
            doc="Number of off-site backups and restore tests of similar duration that each member runs at a time",
        ),
        Key(
            "backups.schedule",
            check_backup_schedule,
            live=True,
            doc="When to back up everything to the backup targets: cron expressions or aliases such as `@daily`",
        ),
        Key(
            "backups.trusted",
            _boolean,
            "false",
            live=True,
            doc="Allow importing backups whose instances have host privileges (raw.*, privileged mode, host devices), "
            "and accept ZFS send streams from elsewhere",
        ),
        Key(
            "candid.api.key",
            _identity_key,
            live=True,
            extension="candid_config_key",
            doc="Public key of the Candid server. Fetched from that server if unset; required for http:// URLs",
        ),
        Key(
            "candid.api.url",
            _server,
            live=True,
            extension="candid_authentication",
            doc="URL of the Candid identity server that clients may log in with",
        ),
        Key(
            "candid.domains",
            live=True,
            extension="candid_config",
            doc="Comma-separated list of domains whose users may log in; empty allows all domains",
        ),
        Key(
            "candid.expiry",
            _seconds,
            "3600",
            live=True,
            extension="candid_config",
            doc="Seconds after which a login expires",
        ),
        Key(
            HEALING_BOOT_GRACE,
            _not_negative,
            "300",
            live=True,
            extension="cluster_healing",
            doc="Seconds after a cold start for which a late member or pool is awaited before its replicas take over",
        ),
        Key(
            HEALING_RESTART_GRACE,
            _not_negative,
            "120",
            live=True,
            extension="cluster_healing",
            doc="Seconds for which protected instances keep running while their daemon is restarted or upgraded",
        ),
        Key(
            HEALING_THRESHOLD,
            _healing_threshold,
            "0",
            live=True,
            extension="cluster_healing",
            doc="Seconds without quorum after which a member's protected instances are killed and fail over; 0 is off",
        ),
        Key(
            "cluster.history_days", _not_negative, "30", live=True, doc="Days for which changes are kept in the history"
        ),
        Key(
            "cluster.https_address",
            _own_address,
            live=True,
            member=True,
            doc="host[:port] for cluster traffic, if different from core.https_address",
        ),
        Key(
            IMAGE_COPIES,
            _image_copies,
            "3",
            live=True,
            extension="clustering_image_replication",
            doc="Number of members that keep a copy of each image; -1 means all",
        ),
        Key(
            "cluster.join_token_expiry",
            check_expiry,
            "3H",
            live=True,
            extension="cluster_join_token_expiry",
            doc="Time for which a new join token is valid, such as 30M or 1d",
        ),
        Key(
            "cluster.max_standby",
            _standbys,
            "2",
            live=True,
            extension="clustering_sizing",
            doc="Number of non-voters that have the role database-standby. All members have a copy of the database",
        ),
        Key(
            OVERLAY_ENCRYPTION,
            _boolean,
            "false",
            live=True,
            doc="Whether to encrypt the traffic of overlay networks between members with WireGuard",
        ),
        Key("cluster.max_voters", _voters, "3", live=True, doc="Maximum number of Raft voters in the cluster"),
        Key(
            "cluster.move_cache_expiry",
            _integer,
            "24",
            live=True,
            doc="Hours to keep a moved btrfs instance's data on its old member for incremental moves; 0 disables this",
        ),
        Key(
            "cluster.offline_threshold",
            _threshold,
            "20",
            live=True,
            extension="clustering",
            doc="Seconds without a heartbeat after which a member counts as offline",
        ),
        Key(
            WATCHDOG_DEVICE,
            _watchdog,
            live=True,
            member=True,
            doc="Hardware watchdog, such as /dev/watchdog, that resets the host if it cannot fence its instances",
        ),
        Key(
            "instances.vm.cpu_model",
            _cpu_model,
            live=True,
            doc="QEMU's CPU model for the next start of VMs with `migration.stateful`. By default, the best one that "
            "all members support",
        ),
        Key(VM_STATEFUL, _boolean, "false", live=True, doc="Whether new virtual machines get `migration.stateful`"),
        Key(
            VM_EMULATION,
            _boolean,
            "false",
            live=True,
            doc="Whether members without KVM run virtual machines in software, which is many times slower",
        ),
        Key(
            VM_VSOCK_BACKEND,
            _program,
            live=True,
            member=True,
            doc="Path of `vhost-device-vsock`, which connects to the agents of VMs if the kernel lacks vhost_vsock",
        ),
        Key(
            LOGIN_EXPIRY,
            between("number of hours", 1, 24 * 365),
            "24",
            live=True,
            doc="Hours for which a new login to the web UI is valid",
        ),
        Key(
            LOGIN_IDLE,
            _idle_minutes,
            "60",
            live=True,
            doc="Minutes without input after which a login to the web UI ends. At least 5, or 0 for no limit",
        ),
        Key(
            SECOND_FACTOR,
            one_of("admins", "all", "none"),
            "admins",
            live=True,
            doc="The accounts that need a TOTP code besides their password. `admins` means all who can become root",
        ),
        Key(
            "core.debug_address",
            live=True,
            member=True,
            extension="pprof_http",
            doc="host[:port] of the debug server, which has no authentication; the host defaults to 127.0.0.1",
        ),
        Key("core.https_address", live=True, member=True, doc="host[:port] on which the HTTPS API listens"),
        Key(
            "core.https_allowed_credentials",
            _boolean,
            "false",
            live=True,
            extension="https_allowed_credentials",
            doc="Whether to send the header Access-Control-Allow-Credentials",
        ),
        Key("core.https_allowed_headers", live=True, doc="Value of the header Access-Control-Allow-Headers"),
        Key("core.https_allowed_methods", live=True, doc="Value of the header Access-Control-Allow-Methods"),
        Key(
            "core.https_allowed_origin",
            live=True,
            doc="Origin whose web pages may use the API (Access-Control-Allow-Origin)",
        ),
        Key(
            "core.https_trusted_proxy",
            _proxies,
            live=True,
            extension="server_trusted_proxy",
            doc="Comma-separated IP addresses of load balancers that may name their client in a PROXY protocol header",
        ),
        Key(
            "core.macaroon.endpoint",
            _server,
            live=True,
            extension="macaroon_authentication",
            doc="Old name of candid.api.url; ignored if candid.api.url is set",
        ),
        Key(
            "core.metrics_address",
            live=True,
            member=True,
            extension="metrics",
            doc="host[:port] of an HTTPS listener for only the metrics and health checks; the port defaults to 9100",
        ),
        Key(
            "core.metrics_authentication",
            _boolean,
            "true",
            live=True,
            extension="metrics_authentication",
            doc="Whether reading the metrics requires a certificate from the trust store",
        ),
        Key("core.proxy_http", live=True, doc="Proxy for outgoing HTTP requests"),
        Key("core.proxy_https", live=True, doc="Proxy for outgoing HTTPS requests, such as image downloads"),
        Key("core.proxy_ignore_hosts", live=True, doc="Comma-separated hosts that are reached without a proxy"),
        Key(
            "core.remote_token_expiry",
            check_expiry,
            live=True,
            extension="remote_token_expiry",
            doc="Time for which a new trust token is valid, such as 3H or 7d; unlimited if unset",
        ),
        Key(
            "core.shutdown_timeout",
            _minutes,
            "5",
            live=True,
            doc="Minutes for which `lxd-node shutdown` waits for running operations",
        ),
        Key(
            "core.trust_ca_certificates",
            _boolean,
            "false",
            live=True,
            extension="trust_ca_certificates",
            doc="Whether every client whose certificate is signed by the CA in server.ca has full access",
        ),
        Key(
            "core.trust_password",
            live=True,
            secret=True,
            doc="Password that lets a client add its certificate to the trust store",
        ),
        Key(
            "images.auto_update_cached",
            _boolean,
            "true",
            live=True,
            doc="Whether images that were downloaded for a launch are updated automatically",
        ),
        Key(
            "images.auto_update_interval",
            _integer,
            "6",
            live=True,
            doc="Hours between checks for image updates; 0 disables them",
        ),
        Key(
            "images.compression_algorithm",
            _compressor,
            "gzip",
            live=True,
            extension="image_compression_algorithm",
            doc="Compressor for published images, or `none`",
        ),
        Key(
            DEFAULT_ARCHITECTURE,
            _architecture,
            live=True,
            extension="images_default_architecture",
            doc="Architecture of the member on which to place a new instance if its source does not decide that",
        ),
        Key(
            "images.remote_cache_expiry",
            _integer,
            "10",
            live=True,
            doc="Days after which an unused cached image is deleted; 0 keeps it forever",
        ),
        Key("maas.api.key", _maas_key, live=True, secret=True, extension="maas_network", doc="API key of a MAAS user"),
        Key(
            "maas.api.url",
            _server,
            live=True,
            extension="maas_network",
            doc="URL of the MAAS server, such as http://HOST:5240/MAAS",
        ),
        Key(
            "maas.machine",
            live=True,
            member=True,
            extension="maas_network",
            doc="Name of this member in MAAS, if different from the host name",
        ),
        *(
            Key(f"storage.{name}", _deprecated(default), default, doc="Obsolete: configure the storage pool instead")
            for name, default in _DEPRECATED.items()
        ),
        *(
            Key(
                key,
                _volume,
                member=True,
                live=True,
                extension="daemon_storage",
                doc=f"Empty custom volume (POOL/VOLUME) in which this member stores its {directory}",
            )
            for key, directory in DAEMON_STORAGE.items()
        ),
        Key(
            TRASH_RETENTION,
            check_expiry,
            live=True,
            doc="Time for which deleted instances and custom volumes can be restored, such as 7d. Off if unset or 0d",
        ),
        *oidc.KEYS,
        Key("user.*", live=True, doc="Free text"),
    ],
    unsupported={
        "core.bgp_address": "BGP",
        "core.dns_address": "The network zones feature",
        "core.storage_buckets_address": "The storage buckets feature",
        "loki.*": "Loki",
        "rbac.*": "RBAC",
    },
    ignored=[
        only_off("The syslog socket", "core.syslog_socket"),
        only_off("Naming host interfaces by MAC address", "instances.nic.host_name", off="random"),
        *only_for("BGP", "core.bgp_asn", "core.bgp_routerid"),
        *only_for("OVN networks", "network.ovn.integration_bridge", "network.ovn.northbound_connection"),
    ],
)
BOOLEAN_KEYS = frozenset(
    {
        acme_keys.AGREE_TOS,
        OVERLAY_ENCRYPTION,
        VM_EMULATION,
        "backups.trusted",
        "core.https_allowed_credentials",
        "core.metrics_authentication",
        "core.trust_ca_certificates",
        "images.auto_update_cached",
    }
)
ADDRESS_KEYS = frozenset({"cluster.https_address", "core.debug_address", "core.https_address", "core.metrics_address"})
PASSWORD = "core.trust_password"
LOGIN_SECRET = "candid.secret"
"""Name of the key that signs Candid logins. It is stored with the settings but never shown to clients."""
BACKUP_SIGNING_KEY = "backups.signing_key"
"""The key that signs exported backups. It is stored like `LOGIN_SECRET`."""
SECRETS = frozenset({LOGIN_SECRET, BACKUP_SIGNING_KEY, *(key.name for key in SERVER_KEYS if key.secret)})
"""Settings that are never shown in the history, not even as a hash."""
JOIN_TOKEN_EXPIRY = "cluster.join_token_expiry"
TOKEN_EXPIRY = "core.remote_token_expiry"
TRUST_CA = "core.trust_ca_certificates"
TRUSTED_PROXY = "core.https_trusted_proxy"
ADDRESS = "core.https_address"
DEBUG_ADDRESS = "core.debug_address"
ORIGIN = "core.https_allowed_origin"
CLUSTER_ADDRESS = "cluster.https_address"
METRICS_ADDRESS = "core.metrics_address"
METRICS_AUTHENTICATION = "core.metrics_authentication"
EXTRA_KEYS = frozenset(
    {
        *(key.name for key in SERVER_KEYS.ignored),
        "user.*",
        acme_keys.AGREE_TOS,
        "backups.concurrency",
        "backups.schedule",
        "cluster.max_standby",
        HEALING_BOOT_GRACE,
        HEALING_RESTART_GRACE,
        HEALING_THRESHOLD,
        LOGIN_EXPIRY,
        IMAGE_COPIES,
        JOIN_TOKEN_EXPIRY,
        DEFAULT_ARCHITECTURE,
        METRICS_AUTHENTICATION,
        TOKEN_EXPIRY,
        TRUST_CA,
        TRUSTED_PROXY,
        VM_STATEFUL,
    }
)
"""The keys that are stored in `records.CLUSTER_EXTRA`. This set is part of the database format, so add no keys."""
METRICS_SCHEME = "metrics://"
"""Prefix of a listen address on which only the metrics and health checks are served."""
_METRICS_PORT = 9100

_SCRYPT = {"n": 1 << 14, "r": 8, "p": 1, "dklen": 64, "maxmem": 64 << 20}


def hash_password(password: str) -> str:
    """Hash the trust password with scrypt, and return a 32-byte random salt followed by the hash, in hex."""
    salt = secrets.token_bytes(32)
    return (salt + hashlib.scrypt(password.encode(), salt=salt, **_SCRYPT)).hex()


def matches_password(stored: str, password: str) -> bool:
    """Return whether a password matches a stored hash. Deliberately slow (about 40 ms), so call it in a thread."""
    raw = bytes.fromhex(stored)
    return hmac.compare_digest(raw[32:], hashlib.scrypt(password.encode(), salt=raw[:32], **_SCRYPT))


def default_to_loopback(address: str) -> str:
    """Return the debug server's host:port, using 127.0.0.1 if the address has no host."""
    return f"127.0.0.1{address}" if address.startswith(":") else address


def is_wildcard(address: str) -> bool:
    """Return whether a host:port address binds to all addresses of the host."""
    return address.rpartition(":")[0] in ("", "0.0.0.0", "[::]")


def covers(listening: str, address: str) -> bool:
    """Return whether a listener bound to `listening` also accepts connections to `address` (both host:port)."""
    if not is_wildcard(listening):
        return listening == address
    host, _colon, port = address.rpartition(":")
    return listening.rpartition(":")[2] == port and not (listening.startswith("0.0.0.0:") and host.startswith("["))


def normalise(name: str, value: str) -> str:
    """Normalize a configuration value for storage: booleans become true or false, and addresses get a port."""
    if name in BOOLEAN_KEYS and value:  # An empty value resets the key to its default, which may be true.
        return "true" if is_true(value) else "false"
    if name == METRICS_ADDRESS:
        return with_port(value, _METRICS_PORT)
    return with_port(value) if name in ADDRESS_KEYS else value


def render(config: Mapping[str, str]) -> dict[str, str | bool]:
    """Render the server configuration for GET /1.0, omitting defaults and showing the password as `true`."""
    rendered: dict[str, str | bool] = {}
    for name in sorted(config):
        key = SERVER_KEYS.find(name)
        if key is None or config[name] == key.default:
            continue
        rendered[name] = True if name == PASSWORD else config[name]
    return rendered
