"""The library code that api/server/adapter.py overrides or calls privately is the code that it was written for."""

import hashlib
import inspect
from importlib import import_module

import pytest
from werkzeug.routing import Map

from lxdnode.api.server.adapter import MatchOnlyRule

REVIEWED = {
    "hypercorn.app_wrappers": "73b5284c21881692",
    "hypercorn.protocol.h11": "5d2cfe635578adc6",
    "hypercorn.protocol.ws_stream": "5eb34e4ac40b06f5",
    "hypercorn.trio.task_group": "debc4abd1b915575",
    "hypercorn.trio.worker_context": "431948d8c2f013ce",
    "quart.asgi": "54d25fcf74e20627",
    "quart.wrappers.request": "a407e6ba835fa0bb",
    "quart_trio.asgi": "4ad8a01441d0b795",
}
"""Start of the SHA-256 of each module's source."""


@pytest.mark.parametrize("module", REVIEWED)
def test_library_source_is_unchanged(module: str) -> None:
    digest = hashlib.sha256(inspect.getsource(import_module(module)).encode()).hexdigest()[:16]
    assert digest == REVIEWED[module], f"{module} has changed: review api/server/adapter.py, then update REVIEWED"


def test_routes_match_without_compiled_url_builders() -> None:
    urls = Map([MatchOnlyRule("/things/<name>", endpoint="thing")]).bind("host")
    assert urls.match("/things/a") == ("thing", {"name": "a"})
    with pytest.raises(TypeError, match="routes only match"):
        urls.build("thing", {"name": "a"})
