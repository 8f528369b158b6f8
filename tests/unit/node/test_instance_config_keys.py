"""Parsing and validation of container configuration keys and devices."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lxdnode.drivers import config
from lxdnode.drivers.config import InvalidKey, Key, Table
from lxdnode.drivers.devices.registry import validate_devices
from lxdnode.node.records.instance_keys import INSTANCE_KEYS, parse_allowance, validate_config


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("", 0),
        ("0", 0),
        ("7B", 7),
        ("10 bytes", 10),
        ("1kB", 1000),
        ("2MB", 2_000_000),
        ("1KiB", 1024),
        ("3GiB", 3 << 30),
    ],
)
def test_sizes_accept_decimal_and_binary_suffixes(text: str, size: int) -> None:
    assert config.parse_size(text) == size


@pytest.mark.parametrize("text", ["k", "1k", "1KB", "1G", "-1", "1.5GB", "1 GB", "GB", "1 bytesx"])
def test_invalid_size_error_includes_value(text: str) -> None:
    with pytest.raises(ValueError, match=f"^Invalid value: {text}$"):
        config.parse_size(text)


def test_size_beyond_64_bits_is_rejected() -> None:
    with pytest.raises(ValueError, match="^Invalid integer: 99EB$"):
        config.parse_size("99EB")


@pytest.mark.parametrize(
    ("count", "text"),
    [(0, "0B"), (999, "999B"), (1000, "1.00kB"), (1_200_000_000, "1.20GB"), (2**70, "1180.59EB")],
)
def test_human_readable_sizes(count: int, text: str) -> None:
    assert config.format_size(count) == text


def test_bit_rates_use_bit_suffixes() -> None:
    assert config.parse_bits("10Mbit") == 10_000_000
    assert config.parse_bits("1Kibit") == 1024
    with pytest.raises(ValueError, match="^Unsupported suffix: MB$"):
        config.parse_bits("10MB")


@given(st.integers(min_value=0, max_value=1 << 40), st.sampled_from(["", "B", "kB", "MiB"]))
def test_size_scales_with_suffix(number: int, suffix: str) -> None:
    unit = {"": 1, "B": 1, "kB": 1000, "MiB": 1 << 20}[suffix]
    if number * unit < 1 << 63:
        assert config.parse_size(f"{number}{suffix}") == number * unit


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [
        ("limits.nothing", "1", "Unknown configuration key: limits.nothing"),
        ("limits.kernel.", "1", "Unknown configuration key: limits.kernel."),
        ("boot.autostart", "maybe", 'Invalid value for a boolean "maybe"'),
        ("boot.autostart.delay", "1.5", 'Invalid value for an integer "1.5"'),
        ("limits.cpu.priority", "11", 'Invalid value for a limit "11". Must be between 0 and 10'),
        ("limits.memory.enforce", "firm", 'Invalid value "firm" (not one of [soft hard])'),
        ("security.idmap.size", "auto", 'Invalid value for uint32 "auto": strconv.ParseUint: parsing "auto"'),
        ("limits.memory", "1G", "Invalid value: 1G"),
        ("limits.cpu.allowance", "half", "Invalid allowance: half"),
        ("raw.lxc", "lxc.log.file = /x", "Setting lxc.logfile is not allowed"),
        ("raw.lxc", "no equals sign", "Invalid raw.lxc line: no equals sign"),
        ("raw.lxc", "lxc.cgroup.dir.container = own", "Setting lxc.cgroup.dir.container is not allowed"),
        ("raw.lxc", "lxc.net.0.type = none", "Only interface-specific ipv4/ipv6 lxc.net. keys are allowed"),
    ],
)
def test_invalid_container_config_gives_lxd_error(key: str, value: str, message: str) -> None:
    with pytest.raises(InvalidKey) as caught:
        validate_config({key: value})
    assert str(caught.value).startswith(message)


def test_empty_value_is_valid_for_every_key() -> None:
    validate_config({key.name.replace("*", "x"): "" for key in INSTANCE_KEYS})


def test_profiles_reject_volatile_and_image_keys() -> None:
    with pytest.raises(InvalidKey, match=r"^Volatile keys can only be set on instances$"):
        validate_config({"volatile.base_image": "x"}, profile=True)
    with pytest.raises(InvalidKey, match=r"^Image keys can only be set on instances$"):
        validate_config({"image.os": "x"}, profile=True)
    validate_config({"volatile.eth0.hwaddr": "00:16:3e:00:00:01", "image.os": "busybox"})


def test_syscall_keys_are_mutually_exclusive() -> None:
    with pytest.raises(InvalidKey, match="raw.seccomp is mutually exclusive"):
        validate_config({"raw.seccomp": "2", "security.syscalls.blacklist": "mkdir"})
    with pytest.raises(InvalidKey, match="whitelist is mutually exclusive"):
        validate_config({"security.syscalls.whitelist": "read", "security.syscalls.blacklist": "mkdir"})


def test_cpu_allowance_is_percentage_or_quota() -> None:
    assert parse_allowance("50%") == 50
    assert parse_allowance("25ms/100ms") == (25, 100)


@pytest.mark.parametrize(
    ("device", "message"),
    [
        ({}, 'Failed loading device "d": Missing device type in config'),
        ({"type": "toaster"}, 'Failed loading device "d": Unsupported device type'),
        ({"type": "none", "path": "/x"}, 'Invalid device option "path"'),
        ({"type": "nic"}, 'Failed loading device "d": Unsupported device type'),
        ({"type": "nic", "nictype": "bond"}, 'Failed loading device "d": Unsupported device type'),
        ({"type": "nic", "nictype": "bridged"}, 'Invalid value for device option "parent": Required value'),
        ({"type": "disk"}, 'Disk entry is missing the required "source" or "path" property'),
        ({"type": "disk", "path": "/x"}, 'Disk entry is missing the required "source" or "path" property'),
        ({"type": "disk", "path": "/", "source": "/x"}, 'Root disk entry may not have a "source" property set'),
        ({"type": "disk", "path": "/x", "source": "/y", "size": "1GB"}, "Only the root disk may have a size quota"),
        ({"type": "unix-hotplug"}, "Unix hotplug devices require a vendorid or a productid"),
        (
            {"type": "proxy", "listen": "tcp:127.0.0.1:1"},
            'Proxy device entry is missing the required "connect" property.',
        ),
    ],
)
def test_invalid_device_gives_lxd_error(device: dict[str, str], message: str) -> None:
    with pytest.raises(ValueError) as caught:
        validate_devices({"d": device})
    assert str(caught.value).startswith(f'Device validation failed for "d": {message}')


def test_expanded_devices_require_root_disk() -> None:
    root = {"type": "disk", "path": "/", "pool": "default"}
    validate_devices({"root": root}, expanded=True)
    with pytest.raises(ValueError, match=r"^No root device could be found"):
        validate_devices({}, expanded=True)


def test_wildcard_key_needs_nonempty_match() -> None:
    table = Table("no key {key}", [Key("volatile.*.name"), Key("user.*")])
    assert table.find("volatile.eth0.name") is not None
    assert table.find("volatile..name") is None
    assert table.find("user.") is None


@pytest.mark.parametrize(
    ("name", "message"),
    [(".x", "must not start with"), ("../x", "must not start"), ("a b", "can only contain"), ("", "can")],
)
def test_device_names_follow_lxd_rules(name: str, message: str) -> None:
    for good in ("127.0.0.1", "::1", "_valid-name", "/foo"):
        validate_devices({good: {"type": "none"}})
    with pytest.raises(ValueError, match=f'^Device validation failed for "{name}": Name {message}'):
        validate_devices({name: {"type": "none"}})


def test_invalid_value_names_its_key() -> None:
    with pytest.raises(ValueError, match=r'^Invalid value: lots \[hint: Check the key "limits.memory"\]$'):
        validate_config({"limits.cpu": "1", "limits.memory": "lots"})
