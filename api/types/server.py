"""Request and response types of /1.0 and /1.0/resources."""

from typing import Any

import msgspec

from lxdnode.api.types.storage import Resources


class ServerPut(msgspec.Struct):
    """Request to update the server configuration. For PATCH, a null `config` changes nothing."""

    config: dict[str, Any] | None = None


class Socket(msgspec.Struct, omit_defaults=True):
    """A CPU socket, with frequencies in MHz. As in LXD, `name` is the manufacturer and `vendor` is the model."""

    cores: int
    threads: int
    frequency: int = 0
    frequency_turbo: int = 0
    name: str = ""
    vendor: str = ""


class Processors(msgspec.Struct):
    """A member's CPU sockets. `total` is the number of hardware threads."""

    sockets: list[Socket]
    total: int


class Memory(msgspec.Struct):
    """A member's used and total memory, in bytes."""

    used: int
    total: int


class ServerResources(msgspec.Struct):
    """A member's hardware resources. `pool` is empty, because each storage pool reports its own usage."""

    cpu: Processors
    memory: Memory
    pool: Resources
