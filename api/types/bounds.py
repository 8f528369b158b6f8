"""Bounded types for the fields of requests."""

from typing import Annotated

import msgspec

BOUNDED = msgspec.Meta(max_length=1024)
"""For lists whose entries each cost a database lookup or a write."""
Name = Annotated[str, msgspec.Meta(max_length=4096)]
ProfileNames = Annotated[list[str], BOUNDED]
