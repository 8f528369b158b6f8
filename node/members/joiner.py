"""What a server says of itself that wants to join (node/DESIGN.md, "Joining and leaving")."""

import msgspec


class Definition(msgspec.Struct):
    """A pool or a network of the joining server. `driver` is "" for networks."""

    name: str
    config: dict[str, str] = {}
    driver: str = ""


class Joiner(msgspec.Struct):
    """What a joining server says of itself. `member_config` has (entity, name, key, value); when it is empty, `pools`
    and `networks` must match the cluster's (spec/clustering.md 3.2, "preseed form"). `addresses` are its settings that
    say where it is reached. `proves`: its program shows its own key to members that dial it (`Member.proves_of`).
    `has_authority`: it is in PKI mode; older programs do not say."""

    name: str
    address: str
    password: str = ""
    level: int = 1
    version: str = ""
    member_config: list[tuple[str, str, str, str]] = []
    pools: list[Definition] = []
    networks: list[Definition] = []
    addresses: dict[str, str] = {}
    proves: bool = False
    has_authority: bool = True


def member_values(joiner: Joiner, entity: str, name: str) -> dict[str, str]:
    """The values that a joiner gives for a pool or network; a name of "" stands for all of that kind."""
    return {key: value for kind, of, key, value in joiner.member_config if kind == entity and of in ("", name)}
