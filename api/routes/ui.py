"""Serve the web UI, which `scripts/build-ui` builds from `api/web`."""

import re
from pathlib import Path

import trio
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import raw, redirect
from lxdnode.api.route import ApiBlueprint
from lxdnode.node.errors import NotFound, Unavailable

blueprint = ApiBlueprint("ui", __name__, needs_project=False)

_BUILT = Path(__file__).parents[1] / "web" / "dist"
_FILE = re.compile(r"icon\.svg|licenses\.txt|assets/[\w.-]+\.(js|css|svg|png|woff2)", re.ASCII)
_TYPES = {
    ".js": "text/javascript",
    ".css": "text/css",
    ".png": "image/png",
    ".svg": "image/svg+xml",
    ".woff2": "font/woff2",
    ".html": "text/html; charset=utf-8",
    ".txt": "text/plain; charset=utf-8",
}
_POLICY = (
    "default-src 'none'",
    "script-src 'self'",
    "style-src 'self' 'unsafe-inline'",  # xterm.js creates style elements and attributes. They can load nothing.
    "img-src 'self'",
    "font-src 'self'",
    "connect-src 'self'",
    "base-uri 'none'",
    "form-action 'none'",
    "frame-ancestors 'none'",
    "require-trusted-types-for 'script'",
)
_HEADERS = {
    "Content-Security-Policy": "; ".join(_POLICY),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
}
_NOT_BUILT = "The web UI was not built for this installation: run scripts/build-ui. The API works without it"


@blueprint.api_route("GET", "/ui", permission=Permission.CLIENT, allow_untrusted=True)
async def redirect_to_ui(request: ApiRequest) -> Response:
    """Redirect to the web UI."""
    return redirect("/ui/")


@blueprint.api_route("GET", "/ui/", permission=Permission.CLIENT, allow_untrusted=True)
@blueprint.api_route("GET", "/ui/<path:name>", permission=Permission.CLIENT, allow_untrusted=True)
async def show_ui(request: ApiRequest) -> Response:
    """Get a file of the web UI. The paths of its pages all return the same document."""
    name = request.arguments.get("name", "")
    file = _BUILT / (name if _FILE.fullmatch(name) else "index.html")
    try:
        content = await trio.Path(file).read_bytes()
    except FileNotFoundError:
        raise (Unavailable(_NOT_BUILT) if file.suffix == ".html" else NotFound()) from None
    # The names of the assets contain a hash of their content.
    caching = "public, max-age=31536000, immutable" if file.parent.name == "assets" else "no-cache"
    return raw(content, _HEADERS | {"Cache-Control": caching}, content_type=_TYPES[file.suffix])
