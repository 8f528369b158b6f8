"""Types of the responses that the cases request, as far as needed to find the fields listed in data/newer.json.

A type name is `map` (a configuration), `[T]` (a list), `{T}` (an object with arbitrary keys) or a struct name.
"""

import re

_CONFIGURED = {"config": "map", "devices": "{map}", "expanded_config": "map", "expanded_devices": "{map}"}

NESTED_TYPES = {
    "Container": _CONFIGURED,
    "ContainerSnapshot": _CONFIGURED,
    "ContainerState": {
        "disk": "{ContainerStateDisk}",
        "memory": "ContainerStateMemory",
    },
    "Image": {"update_source": "ImageSource"},
    "Operation": {"resources": "OperationResources"},
    "Profile": _CONFIGURED,
}
"""For each struct, the types of the fields that contain further structs or configurations."""

_COLLECTIONS = {
    "containers": "Container",
    "containers/[^/]+/snapshots": "ContainerSnapshot",
    "containers/[^/]+/backups": "ContainerBackup",
    "images/aliases": "ImageAliasesEntry",
    "images": "Image",
    "operations": "Operation",
    "profiles": "Profile",
}


def response_type(url: str) -> str | None:
    """Return the type of the metadata that a GET request returns, or None if it needs no filtering."""
    path = url.partition("?")[0].removeprefix("/1.0/").rstrip("/")
    if re.fullmatch("containers/[^/]+/state", path):
        return "ContainerState"
    for pattern, struct in _COLLECTIONS.items():
        if re.fullmatch(pattern, path):
            return f"[{struct}]"
        if re.fullmatch(f"{pattern}/[^/]+", path):
            return struct
    return None
