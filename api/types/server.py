"""Request types of /1.0. The types of /1.0/resources are in `drivers/hardware/types.py`."""

from typing import Any

import msgspec


class ServerPut(msgspec.Struct):
    """Request to update the server configuration. For PATCH, a null `config` changes nothing."""

    config: dict[str, Any] | None = None
