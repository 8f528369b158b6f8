"""Declare, parse and validate configuration keys, with LXD's error messages.

Each resource and device type declares its own `Table` of keys next to the code that uses them. An empty value is always
valid and means "unset".
"""

import ipaddress
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cached_property

from lxdnode.drivers.errors import with_remedy

Check = Callable[[str], None]
HIDDEN = "(hidden)"
"""What is shown in place of a secret."""

_LONGEST_TYPO = 100
"""Characters of an unknown key that are compared with the known keys. A client can send a key of any length."""
_TRUE = frozenset({"true", "1", "yes", "on"})
_FALSE = frozenset({"false", "0", "no", "off"})
_DIGITS = re.compile(r"(\d{1,30})(.*)", re.DOTALL)
_INTEGER = re.compile(r"[+-]?\d{1,30}")
_INT64 = 1 << 63
_MAX_CPU_RANGES = 1024
"""Maximum entries in a CPU list. It may come from an untrusted backup and is parsed at every container start."""
_PREFIXES = "kMGTPE"
_BYTES = (
    {"": 1, "B": 1, " bytes": 1}
    | {f"{prefix}B": 1000 ** (power + 1) for power, prefix in enumerate(_PREFIXES)}
    | {f"{prefix}iB": 1024 ** (power + 1) for power, prefix in enumerate("KMGTPE")}
)
_BITS = (
    {"": 1, "bit": 1}
    | {f"{prefix}bit": 1000 ** (power + 1) for power, prefix in enumerate(_PREFIXES)}
    | {f"{prefix}ibit": 1024 ** (power + 1) for power, prefix in enumerate("KMGTPE")}
)


_TYPES: dict[Check, str] = {}
_CHOICES: dict[Check, tuple[str, ...]] = {}


def accepts(value_type: str) -> Callable[[Check], Check]:
    """Declare the type of the values that the decorated validator accepts, for the reference. The default is string."""

    def declare(check: Check) -> Check:
        _TYPES[check] = value_type
        return check

    return declare


def is_true(value: str | None) -> bool:
    """Return whether a boolean configuration value is true. An unset value is not."""
    return (value or "").lower() in _TRUE


def is_false(value: str | None) -> bool:
    """Return whether a boolean configuration value is explicitly false. An unset value is not."""
    return (value or "").lower() in _FALSE


def split_list(value: str) -> list[str]:
    """Return the items of a comma-separated configuration value."""
    return [item.strip() for item in value.split(",")] if value else []


def parse_integer(value: str) -> int:
    """Parse a signed 64-bit decimal integer. An empty string is 0.

    Raises:
        ValueError: The value is malformed or out of range.
    """
    if value == "":
        return 0
    if not _INTEGER.fullmatch(value) or not -_INT64 <= int(value) < _INT64:
        raise ValueError(f'Invalid value for an integer "{value}"')
    return int(value)


def parse_size(value: str) -> int:
    """Parse a size such as `10GB` (decimal) or `10GiB` (binary) into bytes. An empty string is 0."""
    return _parse_scaled(value, _BYTES, lambda suffix: f"Invalid value: {value}")


def format_size(count: int) -> str:
    """Format a byte count with decimal units, as LXD does: `512B`, `1.20GB`."""
    if count < 1000:
        return f"{count}B"
    value, units = count / 1000, iter(("kB", "MB", "GB", "TB", "PB", "EB"))
    unit = next(units)
    while value >= 1000 and unit != "EB":
        value, unit = value / 1000, next(units)
    return f"{value:.2f}{unit}"


def parse_bits(value: str) -> int:
    """Parse a rate such as `10Mbit` or `10Mibit` into bits per second. An empty string is 0."""
    return _parse_scaled(value, _BITS, lambda suffix: f"Unsupported suffix: {suffix}")


def _parse_scaled(value: str, units: dict[str, int], unsupported: Callable[[str], str]) -> int:
    if value == "":
        return 0
    match = _DIGITS.fullmatch(value)
    if match is None:
        raise ValueError(f"Invalid value: {value}")
    digits, suffix = match.groups()
    if suffix not in units:
        raise ValueError(unsupported(suffix))
    number = int(digits) * units[suffix]
    if number >= _INT64:
        raise ValueError(f"Invalid integer: {value}")
    return number


def anything(value: str) -> None:
    """Accept any string as a configuration value."""


@accepts("bool")
def boolean(value: str) -> None:
    """Validate a boolean: true, false, yes, no, 1, 0, on or off, in any case."""
    if value and value.lower() not in _TRUE | _FALSE:
        raise ValueError(f'Invalid value for a boolean "{value}"')


@accepts("integer")
def integer(value: str) -> None:
    """Validate a signed 64-bit integer."""
    parse_integer(value)


@accepts("integer")
def uint32(value: str) -> None:
    """Validate an integer from 0 to 4294967295."""
    prefix = f'Invalid value for uint32 "{value}": strconv.ParseUint: parsing "{value}"'
    if value and (not value.isascii() or not value.isdigit()):
        raise ValueError(f"{prefix}: invalid syntax")
    if value and (len(value) > 10 or int(value) >= 1 << 32):
        raise ValueError(f"{prefix}: value out of range")


@accepts("integer")
def priority(value: str) -> None:
    """Validate a priority from 0 to 10."""
    if value == "":
        return
    if not 0 <= parse_integer(value) <= 10:
        raise ValueError(f'Invalid value for a limit "{value}". Must be between 0 and 10')


def size(value: str) -> None:
    """Validate a byte size such as `10GB`."""
    parse_size(value)


def bits(value: str) -> None:
    """Validate a bit rate such as `10Mbit`."""
    parse_bits(value)


def memory(value: str) -> None:
    """Validate a memory limit: a byte size or an integer percentage of the host's memory."""
    if value.endswith("%"):
        parse_integer(value[:-1])
    else:
        parse_size(value)


def cpus(value: str) -> None:
    """Validate a CPU count or CPU list, such as `2`, `0-3`, `0,2` or `1-1`."""
    if value.count(",") >= _MAX_CPU_RANGES:
        raise ValueError(f"A CPU limit can list at most {_MAX_CPU_RANGES} CPUs or ranges. Use ranges such as 0-3")
    if value and not all(map(_is_cpus, value.split(","))):
        raise ValueError("Invalid CPU limit syntax")


def _is_cpus(part: str) -> bool:
    match = re.fullmatch(r"([0-9]{1,9})(?:-([0-9]{1,9}))?", part)
    return match is not None and int(match[1]) <= int(match[2] or match[1])


def one_of(*choices: str) -> Check:
    """Return a validator that accepts only the given choices (case-sensitive)."""

    def check(value: str) -> None:
        if value and value not in choices:
            raise ValueError(f'Invalid value "{value}" (not one of [{" ".join(choices)}])')

    _CHOICES[check] = choices
    return check


@accepts("integer")
def port(value: str) -> None:
    """Validate a port number from 1 to 65535."""
    if value and not (value.isascii() and value.isdigit() and len(value) < 10 and 1 <= int(value) <= 65535):
        raise ValueError(f'Invalid port number "{value}"')


def interface_name(value: str) -> None:
    """Validate a network interface name."""
    if len(value) < 2:
        raise ValueError("Network interface is too short (minimum 2 characters)")
    if len(value) > 15:
        raise ValueError("Network interface is too long (maximum 15 characters)")
    if not re.fullmatch(r"[A-Za-z0-9_.-]+", value):
        raise ValueError("Network interface contains invalid characters")


_HOSTNAME_RULES = {
    ".{1,63}": "must be 1-63 characters long",
    "[^-].*": 'must not start with "-" character',
    ".*[^-]": 'must not end with "-" character',
    "[^0-9].*": "must not start with a number",
    "[A-Za-z0-9-]+": "can only contain alphanumeric and hyphen characters",
}


def hostname(value: str) -> None:
    """Validate a host name without a domain. It cannot be empty."""
    for pattern, rule in _HOSTNAME_RULES.items():
        if not re.fullmatch(pattern, value, re.DOTALL):
            raise ValueError(f"Name {rule}")


def stack_name(value: str) -> None:
    """Validate the name of a stack, which follows the rules for the name of a Compose project."""
    if value and not re.fullmatch("[a-z][a-z0-9_-]{0,62}", value):
        raise ValueError('The name of a stack begins with a letter, and has up to 63 of a-z, 0-9, "_" and "-"')


def mac_address(value: str) -> None:
    """Validate a MAC address such as `00:16:3e:01:02:03`."""
    if value and not re.fullmatch(r"[0-9A-Fa-f]{2}(:[0-9A-Fa-f]{2}){5}", value):
        raise ValueError("Invalid MAC address, must be 6 bytes of hex separated by colons")


def between(name: str, minimum: int, maximum: int) -> Check:
    """Return a validator for an integer range. `name`, such as "MTU", appears in its error messages."""

    @accepts("integer")
    def check(value: str) -> None:
        if value and not re.fullmatch("[0-9]{1,9}", value):
            raise ValueError(f'Invalid {name} "{value}"')
        if value and not minimum <= int(value) <= maximum:
            raise ValueError(f'Out of {name} range ({minimum}-{maximum}) "{value}"')

    return check


def address(value: str) -> None:
    """Validate an IPv4 or IPv6 address.

    Zone IDs (`%eth0`) are rejected, because Python accepts any text in them, including newlines.
    """
    if not value:
        return
    try:
        parsed = ipaddress.ip_address(value)
    except ValueError:
        parsed = None
    if parsed is None or "%" in value:
        raise ValueError(f'Not an IP address "{value}"')


def address_of(version: int) -> Check:
    """Return a validator for an IP address of one version."""

    def check(value: str) -> None:
        try:
            address(value)
            is_valid = not value or ipaddress.ip_address(value).version == version
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(f'Not an IPv{version} address "{value}"')

    return check


def host_address(version: int) -> Check:
    """Return a validator for a host address in CIDR notation (`10.0.0.1/24`). It rejects the network address."""

    def check(value: str) -> None:
        parsed = _parse_cidr(value, version, "address") if value else None
        if parsed and parsed.ip == parsed.network.network_address and parsed.network.num_addresses > 1:
            raise ValueError(f'Not a usable IPv{version} address "{value}"')

    return check


def network_address(version: int) -> Check:
    """Return a validator for a network address in CIDR notation (`10.0.0.0/8`)."""

    def check(value: str) -> None:
        parsed = _parse_cidr(value, version, "network") if value else None
        if parsed and parsed.ip != parsed.network.network_address:
            raise ValueError(f'Not an IPv{version} network address "{value}"')

    return check


def _parse_cidr(value: str, version: int, what: str) -> ipaddress.IPv4Interface | ipaddress.IPv6Interface:
    try:
        parsed = ipaddress.ip_interface(value)
    except ValueError:
        parsed = None
    if parsed is None or "/" not in value or "%" in value:
        raise ValueError(f"invalid CIDR address: {value}")
    if parsed.version != version:
        raise ValueError(f'Not an IPv{version} {what} "{value}"')
    return parsed


def address_range(version: int) -> Check:
    """Return a validator for a range of IP addresses (`10.0.0.10-10.0.0.99`)."""

    def check(value: str) -> None:
        first, _, last = (part.strip() for part in value.partition("-"))
        if not first or not last:
            raise ValueError("IP range must contain start and end IP addresses")
        address_of(version)(first)
        address_of(version)(last)

    return check


def or_keywords(check: Check, *keywords: str) -> Check:
    """Extend a validator to also accept keywords such as `none` or `auto`."""

    def either(value: str) -> None:
        if value not in keywords:
            check(value)

    return either


def list_of(check: Check) -> Check:
    """Return a validator for a comma-separated list whose entries `check` accepts."""

    def each(value: str) -> None:
        for entry in split_list(value):
            if not entry:
                raise ValueError(f'List "{value}" has an empty entry')
            try:
                check(entry)
            except ValueError as error:
                raise ValueError(f'Item "{entry}": {error}') from None

    return each


class InvalidKey(ValueError):
    """A configuration key is unknown or has an invalid value."""


def without_empty(config: Mapping[str, str]) -> dict[str, str]:
    """Return a configuration without its empty values, which clients send to unset a key."""
    return {name: value for name, value in config.items() if value}


@dataclass(frozen=True)
class Key:
    """Declaration of a configuration key.

    Attributes:
        name: Key name. It may contain one wildcard, as in `user.*` or `volatile.*.hwaddr`.
        live: Whether a change takes effect without a restart.
        member: Whether the value is specific to each cluster member.
        extension: API extension that introduced the key.
        doc: Description for the reference.
        type: Type of the value for the reference, if `kind` does not declare it.
        secret: Whether the value commonly holds a password. Viewers and the history then get `HIDDEN`. No error, event
            or log may quote it, or a part of it.
    """

    name: str
    kind: Check = anything
    default: str = ""
    live: bool = False
    member: bool = False
    extension: str | None = None
    doc: str = ""
    type: str = ""
    secret: bool = False

    @property
    def value_type(self) -> str:
        """The type of the value, as LXD's documentation names it: string, bool or integer."""
        return self.type or _TYPES.get(self.kind, "string")

    @property
    def choices(self) -> tuple[str, ...]:
        """The only valid values, or () if they are not a fixed list."""
        return _CHOICES.get(self.kind, ())

    def matches(self, name: str) -> bool:
        """Return whether the key `name` matches this declaration, including wildcards."""
        if "*" not in self.name:
            return self.name == name
        head, tail = self.name.split("*", 1)
        return name.startswith(head) and name.endswith(tail) and len(name) > len(head) + len(tail)


def only_off(feature: str, name: str, off: str = "false") -> Key:
    """Declare a key of a missing feature that accepts only `off`, the value with which it asks for nothing."""

    def check(value: str) -> None:
        if value not in ("", off) and not (is_false(off) and is_false(value)):
            raise ValueError(f'{feature} is not supported. Unset {name}, or set it to "{off}"')

    kind = "bool" if off == "false" else "string"
    return Key(name, check, live=True, type=kind, doc=f"Only `{off}`. {feature} is not supported")


def only_for(feature: str, *names: str, kind: Check = anything) -> list[Key]:
    """Declare keys that matter only once a missing feature is used, which other keys or requests would have to do."""
    return [Key(name, kind, live=True, doc=f"Matters only for {feature}") for name in names]


class Table:
    """The configuration keys that one object type accepts.

    Example: `Table("Unknown configuration key: {key}", [Key(...), ...])`.

    Args:
        unsupported: Key names, which may have a wildcard, of LXD's features that are not implemented, each with the
            name of the feature for the error message. They can only be unset.
        ignored: Keys that are accepted and stored, but have no effect. Iterating over the table leaves them out.
        invalid: The message for a bad value. Like `unknown`, it can use `{key}` and `{owner}`, the object's name.
    """

    def __init__(
        self,
        unknown: str,
        keys: Iterable[Key],
        unsupported: Mapping[str, str] | None = None,
        *,
        ignored: Iterable[Key] = (),
        invalid: str = "{error}",
    ) -> None:
        self._invalid = invalid
        self.ignored = tuple(ignored)
        self._ignored_names = frozenset(key.name for key in self.ignored)
        self._unsupported = unsupported or {}
        self._unknown = unknown
        self._keys = tuple(keys)
        self._exact = {key.name: key for key in self._keys + self.ignored if "*" not in key.name}
        self._families = tuple(key for key in self._keys + self.ignored if "*" in key.name)

    def __iter__(self) -> Iterator[Key]:
        return iter(self._keys)

    def find(self, name: str) -> Key | None:
        """Return the declaration of a key, or None if the key is unknown."""
        if name in self._exact:
            return self._exact[name]
        match = self._family_pattern.fullmatch(name)
        return self._families[match.lastindex - 1] if match and match.lastindex else None

    @cached_property
    def _family_pattern(self) -> re.Pattern[str]:
        """One group for each wildcard key. Trying them one by one is too slow for thousands of names."""
        patterns = (".+".join(map(re.escape, key.name.split("*", 1))) for key in self._families)
        return re.compile("|".join(f"({pattern})" for pattern in patterns), re.DOTALL)

    def known(self, config: Mapping[str, str]) -> dict[str, str]:
        """Return a configuration without its unknown and ignored keys."""
        return {
            name: value
            for name, value in config.items()
            if (key := self.find(name)) and key.name not in self._ignored_names
        }

    def is_secret(self, name: str) -> bool:
        """Return whether a key's value is secret. That of an unknown key, which an import can bring, may be."""
        key = self.find(name)
        return key is None or key.secret

    def redacted(self, config: Mapping[str, str]) -> dict[str, str]:
        """Return a configuration with `HIDDEN` in place of each secret value."""
        return {name: HIDDEN if self.is_secret(name) else value for name, value in config.items()}

    def ignores(self, name: str) -> bool:
        """Return whether a key is declared as having no effect."""
        key = self.find(name)
        return key is not None and key.name in self._ignored_names

    def check(self, name: str, value: str, owner: str = "", *, suggests: bool = True) -> None:
        """Validate one configuration key and its value.

        Args:
            suggests: Whether the error for an unknown key names a similar key. That search takes about 0.3 ms, so
                turn it off if you continue after an error.

        Raises:
            InvalidKey: The key is unknown or the value is invalid.
        """
        key = self.find(name)
        if key is None:
            features = (feature for pattern, feature in self._unsupported.items() if Key(pattern).matches(name))
            reason = next((f". {feature} is not supported" for feature in features), "")
            if reason and not value:
                return
            if suggests and not reason:
                reason = self._suggestion(name)
            raise InvalidKey(self._unknown.format(key=name, owner=owner) + reason)
        try:
            key.kind(value)
        except ValueError as error:
            reason = str(error).replace(f'"{value}"', HIDDEN) if key.secret else str(error)
            raise InvalidKey(self._invalid.format(key=name, owner=owner, error=reason)) from None

    def _suggestion(self, name: str) -> str:
        """Return the end of the error message for an unknown key that looks like a typing error, or ""."""
        names = [key.name for key in self._keys if "*" not in key.name]
        similar = get_close_matches(name[:_LONGEST_TYPO], names, n=1, cutoff=0.9)
        return f'. Did you mean "{similar[0]}"?' if similar else ""

    def validate(self, config: Mapping[str, str], owner: str = "") -> None:
        """Validate all keys of a configuration, in sorted order so that the first error is deterministic."""
        for name in sorted(config):
            try:
                self.check(name, config[name], owner)
            except InvalidKey as error:
                # LXD's messages for bad values do not say which key has the value.
                remedy = "" if name in str(error) else f'Check the key "{name}"'
                raise InvalidKey(with_remedy(str(error), remedy)) from None

    def member_keys(self, config: Mapping[str, str]) -> dict[str, str]:
        """Return the member-specific keys of a configuration."""
        return {name: value for name, value in config.items() if (key := self.find(name)) and key.member}

    def value(self, config: Mapping[str, str], name: str) -> str:
        """Return the value of a configuration key, or its default if it is unset."""
        key = self.find(name)
        return config.get(name) or (key.default if key else "")
