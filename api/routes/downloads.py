"""The /1.0/downloads endpoints. `api/server/downloads.py` serves a valid link before it would be routed."""

import re

import msgspec
from quart.wrappers import Response
from quart_trio.wrappers import TrioResponse

from lxdnode.api.permissions import Permission
from lxdnode.api.request import BAD_PERCENT_ESCAPE, ApiRequest
from lxdnode.api.responses import JSON, empty, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.auth.downloads import EXPIRED
from lxdnode.node.errors import Invalid, NotFound, Unavailable

blueprint = ApiBlueprint("downloads", __name__, needs_project=False)

_URL = re.compile(r"/1\.0/[!-~]{1,16000}")
_MAX_NAME = 255


class DownloadsPost(msgspec.Struct):
    """Request for a link to the response of a GET request. `url` has its path and query, and `name` is the file's."""

    url: str = ""
    name: str = ""


class DownloadLink(msgspec.Struct):
    """A download link. `path` needs no Authorization header, and works once, within a minute, on the same member."""

    id: str
    path: str


@blueprint.api_route("POST", "/1.0/downloads", permission=Permission.CLIENT, body=DownloadsPost, response=DownloadLink)
async def create_download(request: ApiRequest) -> Response:
    """Create a link with which a browser saves a response as a file. The caller's rights are checked at its use."""
    body = await request.json(DownloadsPost)
    if not _URL.fullmatch(body.url) or BAD_PERCENT_ESCAPE.search(body.url.encode()):
        raise Invalid('"url" must be a percent-encoded path that starts with /1.0/')
    if not 0 < len(body.name) <= _MAX_NAME:
        raise Invalid(f"The name of the file must have 1 to {_MAX_NAME} characters")
    if "origin" in request.headers:  # Its use would not be limited as a cross-site request is.
        raise Invalid(
            "Only this server's own pages can create a download link. Other clients must request the file's URL "
            "directly"
        )
    authorization = request.headers.get("authorization", "")
    caller = request.caller
    link = request.node.trust.downloads.create(caller.author, caller.peer, authorization, body.url, body.name)
    return sync(DownloadLink(link.id, f"/1.0/downloads/{link.id}?secret={link.secret}"))


@blueprint.api_route("GET", "/1.0/downloads/<id>", permission=Permission.CLIENT, allow_untrusted=True)
async def use_download(request: ApiRequest) -> Response:
    """Get the response that a download link stands for, as an attachment. It needs the link's `secret`."""
    raise NotFound(EXPIRED)


@blueprint.api_route("GET", "/1.0/downloads/<id>/wait", permission=Permission.CLIENT, long_running=True)
async def wait_for_download(request: ApiRequest) -> Response:
    """Wait until the response for one of the caller's download links has begun. If that is an error, return it."""
    link = await request.node.trust.downloads.wait(request.arguments["id"], request.caller.author)
    if not link.status:
        raise Unavailable("The download was interrupted before the server sent any data. Try again")
    return empty() if link.status < 400 else TrioResponse(link.body, link.status, content_type=JSON)
