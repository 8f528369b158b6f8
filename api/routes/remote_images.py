"""The endpoint that lists the images of an image server, which a browser may not contact itself."""

from typing import Annotated, Literal

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.errors import Invalid
from lxdnode.node.images.remotes.offered import OfferedImage
from lxdnode.node.records.images import Remote

blueprint = ApiBlueprint("remote_images", __name__)


class RemoteImagesPost(msgspec.Struct):
    """An image server. Without its PEM `certificate`, the system's trust store is used."""

    server: Annotated[str, msgspec.Meta(max_length=2000)] = ""
    protocol: Literal["simplestreams", "lxd"] = "simplestreams"
    certificate: Annotated[str, msgspec.Meta(max_length=20_000)] = ""


# POST, so that no link can make the daemon connect somewhere. A slow server must not occupy a slot.
@blueprint.api_route(
    "POST",
    "/1.0/remote-images",
    permission=Permission.DOWNLOAD_IMAGES,
    needs_slot=False,
    body=RemoteImagesPost,
    response=list[OfferedImage],
)
async def list_remote_images(request: ApiRequest) -> Response:
    """List up to 2000 public images of an image server, for this member's architecture.

    A client can name only the servers from which it can download an image.
    """
    body = await request.json(RemoteImagesPost)
    if not body.server.startswith("https://") or "?" in body.server or "#" in body.server:
        raise Invalid("The URL of an image server must begin with https://, and have no query or fragment")
    source = Remote(body.server.rstrip("/"), body.protocol, body.certificate, restricted=not request.caller.is_admin)
    return sync_list(await request.services.downloads.list_offered(source, request.caller.author))
