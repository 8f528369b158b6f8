"""Macaroon authentication: validity of logins, and the CPU cost of forged ones."""

import json
import time
from base64 import b64encode
from typing import Any

import pytest
from macaroonbakery import bakery, checkers
from pymacaroons import Macaroon
from pymacaroons.serializers.json_serializer import JsonSerializer

from lxdnode.api.request import headers_of
from lxdnode.node.auth import macaroons

SECRET = "ab" * 32
URL = "https://candid.example"


class Discharger(bakery.ThirdPartyCaveatChecker):
    """A fake identity server that discharges every caveat with the given `caveats`."""

    def __init__(self, *caveats: Any) -> None:
        self.key = bakery.generate_key()
        self.caveats = list(caveats)

    def check_third_party_caveat(self, ctx: Any, info: Any) -> list[Any]:
        return self.caveats

    def discharge(self, caveat: Any, payload: bytes) -> Any:
        context = checkers.AuthContext()
        return bakery.discharge(context, caveat.caveat_id_bytes, payload, self.key, self, bakery.ThirdPartyStore())

    def offer(self, seconds: int = 60) -> Any:
        _code, body, _headers = macaroons.discharge_required(
            {"bakery-protocol-version": "3"}, URL, str(self.key.public_key), SECRET, seconds
        )
        return bakery.Macaroon.from_dict(json.loads(body)["Info"]["Macaroon"])

    def log_in(self, seconds: int = 60) -> list[Any]:
        result: list[Any] = bakery.discharge_all(self.offer(seconds), self.discharge)
        return result


def encoded(shown: list[Any]) -> str:
    return b64encode(json.dumps([json.loads(one.serialize(JsonSerializer())) for one in shown]).encode()).decode()


def user(shown: list[Any], secret: str = SECRET) -> str:
    return macaroons.authenticated_user({"cookie": f"other=1; macaroon-auth={encoded(shown)}"}, secret)


def cost(header: tuple[bytes, bytes]) -> float:
    """Return the CPU seconds needed to reject a header."""
    started = time.process_time()
    assert macaroons.authenticated_user(headers_of([header]), SECRET) == ""
    return time.process_time() - started


def declared(name: str) -> Any:
    return checkers.declared_caveat("username", name)


def test_valid_login_yields_username() -> None:
    info = Discharger(declared("alice@example")).log_in()
    assert user(info) == "alice@example"
    assert user(info, "cd" * 32) == ""
    assert user(info[:1]) == ""
    assert user(info[1:]) == ""


@pytest.mark.parametrize(
    "caveats",
    [
        (),
        (declared("alice\x01"),),
        (declared("alice"), declared("bob")),
        (declared("alice"), checkers.deny_caveat(["login"])),
    ],
)
def test_discharge_without_valid_user_is_rejected(caveats: tuple[Any, ...]) -> None:
    assert user(Discharger(*caveats).log_in()) == ""


def test_expired_login_is_rejected() -> None:
    assert user(Discharger(declared("alice")).log_in(seconds=-1)) == ""


def test_exponential_discharge_chain_is_rejected_quickly() -> None:
    """Any user of the identity server can add caveats, even from a domain that may not log in."""
    candid = Discharger(declared("eve"))
    offered = candid.offer()
    primary = offered.macaroon
    [(id, payload)] = offered.caveat_data.items()
    chain = [candid.discharge(next(one for one in primary.caveats if one.caveat_id_bytes == id), payload).macaroon]
    primary.add_third_party_caveat("https://eve", "key", "0")
    for level in range(17):
        link = Macaroon("", str(level), "key", version=2)
        for _ in range(2):
            link.add_third_party_caveat("https://eve", "key", str(level + 1))
        chain.append(link)
    chain.append(Macaroon("", "17", "key", version=2))
    started = time.process_time()
    assert user([primary, *map(primary.prepare_for_request, chain)]) == ""
    assert time.process_time() - started < 2


@pytest.mark.parametrize("header", [(b"cookie", b"a=b;" * 4000), (b"macaroons", b"W10=," * 3200)])
def test_thousands_of_cookies_or_macaroons_are_rejected_quickly(header: tuple[bytes, bytes]) -> None:
    assert min(cost(header) for _ in range(5)) < 0.003


@pytest.mark.parametrize("value", ["=" * 16000 + "\\", " a=b" * 4000], ids=["signs", "blanks"])
def test_pathological_cookie_is_rejected_quickly(value: str) -> None:
    """Regression: Python's cookie parser took ten seconds for the first value."""
    assert any(cost((b"cookie", f"macaroon-auth={value}".encode())) < 0.003 for _ in range(3))


@pytest.mark.parametrize("form", ["macaroon-auth={}", 'a=b; macaroon-auth="{}"; c=d'])
def test_macaroon_is_accepted_from_cookie_or_header(form: str) -> None:
    good, ended = (encoded(Discharger(declared("alice")).log_in(seconds)) for seconds in (60, -1))
    assert macaroons.authenticated_user({"cookie": form.format(good), "macaroons": ended}, SECRET) == "alice"
    assert macaroons.authenticated_user({"cookie": form.format(ended), "macaroons": good}, SECRET) == "alice"
    assert macaroons.authenticated_user({"macaroons": good}, SECRET) == "alice"
