"""Payload of a server's request to join a cluster."""

import msgspec


class JoinResource(msgspec.Struct):
    """A storage pool or network of the joining server. `driver` is "" for a network."""

    name: str
    config: dict[str, str] = {}
    driver: str = ""


class JoinPayload(msgspec.Struct):
    """A server's request to join the cluster.

    Attributes:
        member_config: (entity, name, key, value) tuples. If empty, as with a preseed, `pools` and `networks` must match
            the cluster's.
        addresses: The server's address settings.
        has_authority: Whether the server is in PKI mode.
        password: The trust password, or a join token.
        witness: The server joins with the role `witness`, and gets no pools and networks.
    """

    name: str
    address: str
    password: str = ""
    level: int = 1
    version: str = ""
    member_config: list[tuple[str, str, str, str]] = []
    pools: list[JoinResource] = []
    networks: list[JoinResource] = []
    addresses: dict[str, str] = {}
    has_authority: bool = True
    architecture: str = ""
    hypervisor: str = ""
    witness: bool = False


def member_values(joiner: JoinPayload, entity: str, name: str) -> dict[str, str]:
    """Return a joining server's member-specific configuration for a pool or network.

    Entries with an empty name apply to all entities of that type.
    """
    return {key: value for kind, of, key, value in joiner.member_config if kind == entity and of in ("", name)}
