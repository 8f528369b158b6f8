"""A patch that makes a daemon migrate virtual machines as LXD does, which itself refuses them without KVM."""

from dataclasses import replace
from unittest.mock import patch

from lxdnode.node.migration_protocol import messages, session


def offer_no_extensions() -> None:
    """Leave lxd-node's own features out of the migration headers."""

    def encode(header: messages.Header) -> bytes:
        return messages.encode_header(replace(header, sparse=False, features=header.features & {"xattrs", "delete"}))

    patch.object(session, "encode_header", encode).start()
