"""Download links, with which a browser saves the response to one GET request without holding it in the page's memory.

A link carries no rights of its own. It stands for a URL and for the Authorization header of the request that created
the link. Both are checked as usual when the link is used. Links exist only in this daemon's memory.
"""

import hmac
import secrets
from dataclasses import dataclass, field

import trio

from lxdnode.node.auth.identity import Peer
from lxdnode.node.errors import NotFound, OverBudget

LIFETIME = 60.0
"""Seconds for which a link can be used."""
EXPIRED = (
    "This download link has expired, has already been used, or belongs to another cluster member or client. Start the "
    "download again"
)
_MAX_PER_AUTHOR = 100


@dataclass
class Download:
    """A link to the response for `url`, which is saved as the file `name`.

    Attributes:
        peer: The creator's connection.
        authorization: The value of the creator's header, or "" if its connection has authenticated it.
        deadline: The time on trio's clock at which the link expires.
        has_responded: Set once `status` is known, and for an error also its response `body`.
    """

    author: str
    peer: Peer
    authorization: str = field(repr=False)
    url: str
    name: str
    deadline: float
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    secret: str = field(default_factory=lambda: secrets.token_urlsafe(32), repr=False)
    is_used: bool = False
    has_responded: trio.Event = field(default_factory=trio.Event)
    status: int = 0
    body: bytes = b""


class Downloads:
    """The download links of this daemon."""

    def __init__(self) -> None:
        self._links: dict[str, Download] = {}

    def create(self, author: str, peer: Peer, authorization: str, url: str, name: str) -> Download:
        """Create a link, or raise OverBudget if its author has too many."""
        now = trio.current_time()
        self._links = {id: link for id, link in self._links.items() if link.deadline > now}
        if sum(link.author == author for link in self._links.values()) >= _MAX_PER_AUTHOR:
            raise OverBudget(f"You have started {_MAX_PER_AUTHOR} downloads within a minute. Try again in a minute")
        link = Download(author, peer, authorization, url, name, now + LIFETIME)
        self._links[link.id] = link
        return link

    def use(self, id: str, secret: str, peer: Peer) -> Download | None:
        """Use up a download link and return it. Return None if the link is not valid for the client `peer`."""
        link = self._links.get(id)
        if link is None or link.is_used or link.deadline <= trio.current_time():
            return None
        if not hmac.compare_digest(link.secret.encode(), secret.encode()):
            return None
        # Another client's connection would lend its rights to the creator, who learns the outcome through `wait`.
        if peer.kind != link.peer.kind or peer.fingerprint not in ("", link.peer.fingerprint):
            return None
        link.is_used = True
        return link

    async def wait(self, id: str, author: str) -> Download:
        """Wait until the response to a link of `author` has begun, and return the link.

        Raises:
            NotFound: The link expired unused.
        """
        link = self._links.get(id)
        if link is None or link.author != author:
            raise NotFound(EXPIRED)
        with trio.move_on_at(link.deadline):
            await link.has_responded.wait()
        if not link.is_used:
            raise NotFound("The browser has not started the download. Allow downloads from this site, and try again")
        await link.has_responded.wait()
        return link
