"""The lifetime of download links, and what a request for one becomes."""

import h11
import pytest
import trio
import trio.testing

from lxdnode.api.server.downloads import resolve
from lxdnode.node.auth.downloads import LIFETIME, Downloads
from lxdnode.node.auth.identity import Peer
from lxdnode.node.errors import NotFound, OverBudget

BROWSER = Peer(kind="tls")
ALICE = Peer(kind="tls", fingerprint="a")
ADMIN = Peer(kind="tls", fingerprint="b")
ROOT = Peer(kind="unix", uid=0)


async def test_link_becomes_its_request_once_with_only_its_own_login() -> None:
    downloads = Downloads()
    link = downloads.create("alice", BROWSER, "Bearer own", "/1.0/a?b=c", "a")
    headers = [("Host", "h"), ("Authorization", "Bearer other"), ("Upgrade", "sftp"), ("Origin", "https://o")]
    request = h11.Request(method="GET", target=f"/1.0/downloads/{link.id}?secret={link.secret}", headers=headers)
    resolved, used = resolve(downloads, request, BROWSER)
    assert (used, resolved.target) == (link, b"/1.0/a?b=c")
    assert list(resolved.headers) == [(b"host", b"h"), (b"origin", b"https://o"), (b"authorization", b"Bearer own")]
    assert resolve(downloads, request, BROWSER) == (request, None)


@pytest.mark.parametrize(
    ("creator", "user", "is_valid"),
    [
        (ALICE, ALICE, True),
        (ALICE, BROWSER, True),
        (ROOT, ROOT, True),
        (ALICE, ADMIN, False),
        (ALICE, ROOT, False),
        (BROWSER, ADMIN, False),
        (BROWSER, ROOT, False),
    ],
)
async def test_link_cannot_borrow_the_rights_of_another_connection(creator: Peer, user: Peer, is_valid: bool) -> None:
    downloads = Downloads()
    link = downloads.create("alice", creator, "", "/1.0/a", "a")
    assert (downloads.use(link.id, link.secret, user) is link) == is_valid


async def test_links_expire_and_are_limited(autojump_clock: trio.testing.MockClock) -> None:
    downloads = Downloads()
    link, *_others = [downloads.create("alice", BROWSER, "", "/1.0/a", "a") for _ in range(100)]
    with pytest.raises(OverBudget):
        downloads.create("alice", BROWSER, "", "/1.0/a", "a")
    downloads.create("bob", BROWSER, "", "/1.0/a", "a")
    assert downloads.use(link.id, "wrong", BROWSER) is None
    with pytest.raises(NotFound, match="has expired"):
        await downloads.wait(link.id, "bob")
    with pytest.raises(NotFound, match="has not started"):
        await downloads.wait(link.id, "alice")
    assert trio.current_time() == LIFETIME
    assert downloads.use(link.id, link.secret, BROWSER) is None
    downloads.create("alice", BROWSER, "", "/1.0/a", "a")
