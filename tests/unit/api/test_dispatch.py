"""Request routing and validation before the handler runs, and the format of responses and errors."""

import weakref
from pathlib import Path

import h11
import msgspec
import pytest
import quart
import trio
from quart.wrappers import Response

from lxdnode.api import responses
from lxdnode.api.request import ApiRequest
from lxdnode.node.errors import AlreadyExists, NodeError, NotFound, TooLarge
from lxdnode.node.settings import db as setting_db
from lxdnode.raft.errors import OutcomeUnknown
from lxdnode.raft.fsm.transaction import Outcome, Transaction
from tests.harness.inprocess_api import ApiMember, route, routes_of, single_member


class Thing(msgspec.Struct):
    name: str = ""
    config: dict[str, str] = {}
    parts: list["Thing"] = []


@route("POST", "/1.0/things", body=Thing)
async def make_thing(call: ApiRequest) -> Response:
    return responses.sync(await call.json(Thing))


@route("GET", "/1.0/things/<name>")
async def show_thing(call: ApiRequest) -> Response:
    failures: dict[str, Exception] = {
        "missing": NotFound(),
        "taken": AlreadyExists(),
        "large": TooLarge("too large"),
        "failed": NodeError("it failed"),
        "bug": KeyError("oh"),
        "group": ExceptionGroup("nursery", [NotFound("in a nursery")]),
    }
    if failure := failures.get(call.arguments["name"]):
        raise failure
    return responses.sync({"query": call.query, "name": call.arguments["name"]}, etag="abc")


@route("GET", "/1.0/trees/<path:name>")
async def show_tree(call: ApiRequest) -> Response:
    call.check_etag("abc")
    return responses.sync(call.arguments["name"])


@route("PUT", "/1.0/things/<name>")
async def rename_thing(call: ApiRequest) -> Response:
    return responses.created("/1.0/things/" + call.query.get("new", ""))


@route("PUT", "/1.0/views/<name>")
async def view_and_change(call: ApiRequest) -> Response:
    await call.view()
    if call.arguments["name"] == "unknown":
        raise NotFound
    return responses.empty()


ROUTES = routes_of(a=make_thing, b=show_thing, c=show_tree, d=rename_thing)
NO_ANSWER = {"status": "", "status_code": 0, "operation": "", "metadata": None}
NOT_FOUND = NO_ANSWER | {"error": "not found", "error_code": 404, "type": "error"}


async def test_response_envelope_matches_lxd(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        info = await site.request("GET", "/1.0/things/x")
        assert info.json == {
            "type": "sync",
            "status": "Success",
            "status_code": 200,
            "operation": "",
            "error_code": 0,
            "error": "",
            "metadata": {"query": {}, "name": "x"},
        }
        assert info.headers["content-type"] == "application/json"
        assert info.headers["etag"] == '"abc"'
        created = await site.request("PUT", "/1.0/things/x?new=y")
        assert (created.status, created.headers["location"], created.json["status_code"]) == (201, "/1.0/things/y", 200)
        assert created.json["metadata"] is None


@pytest.mark.parametrize(
    ("name", "status", "message"),
    [
        ("missing", 404, "not found"),
        ("taken", 409, "already exists"),
        ("large", 413, "too large"),
        ("failed", 500, "it failed"),
        ("bug", 500, "Internal error in lxd-node: see the log of this server for details"),
        ("group", 404, "in a nursery"),
    ],
)
async def test_exceptions_map_to_json_errors(tmp_path: Path, name: str, status: int, message: str) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        response = await site.request("GET", f"/1.0/things/{name}")
        assert response.status == status
        assert response.json == NO_ANSWER | {"error": message, "error_code": status, "type": "error"}
        assert response.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("method", "path", "status", "message"),
    [
        ("GET", "/1.0/", 404, "not found"),
        ("GET", "/1.0/nothing", 404, "not found"),
        ("GET", "/1.0/things/a/b", 404, "not found"),
        ("GET", "/1.0/things/a%2Fb", 404, "not found"),
        ("GET", "/1.0/things/", 404, "not found"),
        ("DELETE", "/1.0/things", 501, "not implemented"),
        ("PATCH", "/1.0/things/x", 501, "not implemented"),
        ("TRACE", "/1.0/things", 404, "Method 'TRACE' not found"),
        ("BREW", "/1.0", 404, "Method 'BREW' not found"),
    ],
)
async def test_unknown_paths_and_methods(tmp_path: Path, method: str, path: str, status: int, message: str) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        response = await site.request(method, path)
        assert (response.status, response.json["error"]) == (status, message)


async def test_root_is_open_to_all_methods_and_clients(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        outsider = await site.connect_tls()
        for method in ("GET", "PUT", "POST", "DELETE", "PATCH"):
            assert (await site.request(method, "/")).metadata == ["/1.0"]
            assert (await outsider.request(method, "/", headers={"X-LXD-authenticated": "true"})).metadata == ["/1.0"]


async def test_trust_is_checked_before_method(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        outsider = await site.connect_tls()
        for method, path in (("GET", "/1.0/things/x"), ("DELETE", "/1.0/things"), ("PUT", "/1.0")):
            response = await outsider.request(method, path)
            assert (response.status, response.json["error"]) == (403, "not authorized")
        assert (await outsider.request("GET", "/1.0/nothing")).status == 404
        assert (await outsider.request("GET", "/1.0")).metadata["auth"] == "untrusted"
        expecting = await outsider.request("GET", "/1.0", headers={"X-LXD-authenticated": "true"})
        assert expecting.status == 403
        assert (await site.request("GET", "/1.0", headers={"User-Agent": "lxd-cluster-notifier"})).metadata[
            "auth"
        ] == "untrusted"


async def test_options_returns_empty_response(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        outsider = await site.connect_tls()
        response = await outsider.request("OPTIONS", "/1.0/anything", headers={"Origin": "https://example.org"})
        assert (response.status, response.body) == (200, b"")
        assert not [name for name in response.headers if name.startswith("access-control")]


async def test_null_means_absent_and_unknown_fields_are_ignored(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        body = {"name": None, "config": {"a": None, "b": "1"}, "parts": [{"name": "p", "config": None}], "type": "x"}
        info = (await site.request("POST", "/1.0/things", body)).metadata
        part = {"name": "p", "config": {}, "parts": []}
        assert info == {"name": "", "config": {"a": "", "b": "1"}, "parts": [part]}


@pytest.mark.parametrize("body", [b"", b"{", b'{"name": 1}', b"[]", b'{"config": {"a": {}}}', b"\xff", b"[" * 100_000])
async def test_invalid_json_body_is_rejected(tmp_path: Path, body: bytes) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        response = await site.request("POST", "/1.0/things", body)
        assert (response.status, response.json["type"]) == (400, "error")


async def test_large_json_is_decoded_and_oversized_json_rejected_unread(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        long = "x" * 2**20
        assert (await site.request("POST", "/1.0/things", {"name": long})).metadata["name"] == long
        client = await site.connect()
        headers = [("host", "lxd"), ("content-length", str(100 * 2**20))]
        await client.send(h11.Request(method="POST", target="/1.0/things", headers=headers))
        response = await client.read_response()
        assert (response.status, response.json["error_code"]) == (413, 413)


async def test_chunked_body_is_rejected_at_size_limit(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        client = await site.connect()
        headers = [("host", "lxd"), ("transfer-encoding", "chunked")]
        await client.send(h11.Request(method="POST", target="/1.0/things", headers=headers))
        for _ in range(5):
            await client.send(h11.Data(data=b" " * 2**20))
        response = await client.read_response()
        assert (response.status, response.json["error_code"]) == (413, 413)


async def test_query_and_form_values_are_merged(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        assert (await site.request("GET", "/1.0/things/x?a=1&a=2&b=")).metadata["query"] == {"a": "1", "b": ""}
        form = {"Content-Type": "application/x-www-form-urlencoded"}
        assert (await site.request("PUT", "/1.0/things/x", b"new=f", form)).headers["location"] == "/1.0/things/f"
        # `curl -d` sends this content type for JSON too.
        assert (await site.request("POST", "/1.0/things", {"name": "n"}, form)).metadata["name"] == "n"


async def test_slashes_are_allowed_only_in_path_parameters(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        assert (await site.request("GET", "/1.0/trees/a/b%20c")).metadata == "a/b c"
        assert (await site.request("GET", "/1.0/things/%0a%00")).metadata["name"] == "\n\x00"
        assert (await site.request("GET", "/1.0/things/%ff")).metadata["name"] == "\ufffd"


async def test_if_match_accepts_quoted_and_unquoted_etags(tmp_path: Path) -> None:
    async with single_member(tmp_path, ROUTES) as site:
        for given, status in ((None, 200), ("", 200), ("abc", 200), ('"abc"', 200), ("*", 412), ('"abd"', 412)):
            headers = {} if given is None else {"If-Match": given}
            response = await site.request("GET", "/1.0/trees/t", headers=headers)
            assert response.status == status
        assert response.json["error"] == "ETag doesn't match: abc vs abd"


async def test_unconfirmed_read_is_marked_stale(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:

        async def unconfirmed() -> int:
            return 7

        site.node.store.barrier = unconfirmed  # type: ignore[method-assign]
        response = await site.request("GET", "/1.0/profiles")
        assert (response.headers["x-lxd-node-stale"], response.json["stale"], response.metadata) == ("7", 7, [])


async def test_successful_write_is_not_marked_stale(tmp_path: Path) -> None:
    async with single_member(tmp_path, routes_of(a=view_and_change)) as site:

        async def unconfirmed() -> int:
            return 7

        site.node.store.barrier = unconfirmed  # type: ignore[method-assign]
        done = await site.request("PUT", "/1.0/views/known")
        assert done.status == 200 and "x-lxd-node-stale" not in done.headers
        refused = await site.request("PUT", "/1.0/views/unknown")
        assert refused.status == 404 and refused.headers["x-lxd-node-stale"] == "7"


async def test_write_with_unknown_outcome_is_not_marked_stale(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A client would conclude that it was refused."""
    async with single_member(tmp_path) as site:
        commit = site.node.log.commit

        async def unconfirmed() -> int:
            return 7

        async def commit_and_time_out(transaction: Transaction) -> Outcome:
            await commit(transaction)
            raise OutcomeUnknown(transaction.id)

        await site.request("POST", "/1.0/profiles", {"name": "p"})
        monkeypatch.setattr(site.node.store, "barrier", unconfirmed)
        monkeypatch.setattr(site.node.log, "commit", commit_and_time_out)
        response = await site.request("PUT", "/1.0/profiles/p", {"description": "new"})

        assert (await site.request("GET", "/1.0/profiles/p")).metadata["description"] == "new"
        assert response.status == 503 and response.json["error"].startswith("outcome unknown")
        assert "x-lxd-node-stale" not in response.headers and "stale" not in response.json


async def test_cors_headers_follow_server_config(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        config = {
            "core.https_allowed_origin": "https://a.example",
            "core.https_allowed_methods": "GET, PUT",
            "core.https_allowed_headers": "Content-Type",
            "core.https_allowed_credentials": "true",
        }
        await _set(site, config)
        for response in (
            await site.request("GET", "/1.0", headers={"Origin": "https://b.example"}),
            await site.request("GET", "/1.0/nothing", headers={"Origin": "https://b.example"}),
            await site.request("OPTIONS", "/x", headers={"Origin": "https://b.example"}),
        ):
            assert response.headers["access-control-allow-origin"] == "https://a.example"
            assert response.headers["access-control-allow-methods"] == "GET, PUT"
            assert response.headers["access-control-allow-headers"] == "Content-Type"
            assert response.headers["access-control-allow-credentials"] == "true"
        silent = await site.request("GET", "/1.0")
        assert "access-control-allow-origin" not in silent.headers
        assert silent.headers["access-control-allow-credentials"] == "true"


async def _set(site: ApiMember, config: dict[str, str]) -> None:
    await site.node.store.transact(
        lambda draft: setting_db.change(draft, site.node.member, config, "", replace=False),
        requestor="test",
        request="TEST",
    )


async def test_quart_hooks_and_error_handlers_apply(tmp_path: Path) -> None:
    seen: list[str] = []

    async def before() -> None:
        seen.append(quart.request.path)

    async def after(response: Response) -> Response:
        response.headers["X-Blueprint"] = quart.request.blueprint or ""
        return response

    async def handle_key_error(_error: KeyError) -> Response:
        return responses.error(418, "handled")

    async with single_member(tmp_path, ROUTES) as site:
        site.app.before_request(before)
        site.app.after_request(after)
        site.app.register_error_handler(KeyError, handle_key_error)
        assert (await site.request("GET", "/1.0")).headers["x-blueprint"] == "server"
        assert (await site.request("GET", "/1.0/things/bug")).status == 418
        assert seen == ["/1.0", "/1.0/things/bug"]


async def test_unknown_project_is_rejected_for_http_and_websockets(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        for response in (
            await site.request("GET", "/1.0/profiles?project=other"),
            await (await site.connect()).upgrade("/1.0/events?project=other"),
        ):
            assert response.status == 404
            assert "Project not found" in response.json["error"]


async def test_background_task_does_not_keep_its_request_alive(tmp_path: Path) -> None:
    """A task inherits Quart's context from the request that starts it."""
    requests: list[weakref.ref[ApiRequest]] = []

    @route("POST", "/spawn")
    async def spawn(request: ApiRequest) -> Response:
        requests.append(weakref.ref(request))
        site.nursery.start_soon(trio.sleep_forever)
        return responses.empty()

    async with single_member(tmp_path, routes_of(spawn=spawn)) as site:
        client = await site.connect()
        assert (await client.request("POST", "/spawn")).status == 200
        await client.request("GET", "/1.0")
        assert requests[0]() is None
