"""Invitations, passwords and second factors on a cluster."""

import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.harness.accounts import PASSWORD, TOTP_KEY, totp_code
from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.restricted import Client

pytestmark = pytest.mark.slow

INVITATIONS = "/1.0/auth/invitations"
STRANGER = Client()


def invite(api: Daemon, name: str, **body: object) -> str:
    return str(api.post(INVITATIONS, {"name": name, **body})["path"].partition("=")[2])


def browser_of(session: dict[str, Any]) -> Client:
    return Client(headers={"Authorization": f"Bearer {session['secret']}"})


def accept(member: Daemon, token: str, **body: str) -> Client:
    return browser_of(
        STRANGER.call(member, "POST", f"{INVITATIONS}/accept", {"token": token, "password": PASSWORD} | body)
    )


def log_in(member: Daemon, name: str, **body: str) -> Any:
    return STRANGER.call(member, "POST", "/1.0/logins/password", {"name": name, "password": PASSWORD} | body)


def user_of(browser: Client, member: Daemon) -> str:
    member.get("/1.0/profiles")  # A read barrier, after which the member has applied all changes.
    return str(browser.call(member, "GET", "/1.0").get("auth_user_name", ""))


def test_administrator_needs_a_code_which_works_once_in_the_cluster(cluster: Cluster) -> None:
    assert b"lxd-node auth invite NAME admin" in cluster[1].command("ui").stderr
    printed = cluster[1].command("auth", "invite", "Ann", "admin")
    assert cluster[1].get("/1.0")["environment"]["certificate_fingerprint"] in printed.stderr.decode()
    token = printed.stdout.decode().strip().partition("/ui/#invitation=")[2]
    with pytest.raises(ApiError, match="needs a second factor"):
        accept(cluster[2], token)
    with pytest.raises(ApiError, match="must have 12"):
        accept(cluster[2], token, password="short")
    first = accept(cluster[2], token, totp_key=TOTP_KEY, code=totp_code())
    with pytest.raises(ApiError, match="has been used"):
        accept(cluster[3], token, totp_key=TOTP_KEY, code=totp_code())
    assert user_of(first, cluster[3]) == "ann"

    code = totp_code(steps_ahead=1)
    second = browser_of(log_in(cluster[3], "ann", code=code))
    second.call(cluster[1], "POST", "/1.0/profiles", {"name": "by-ann"})
    for body in ({"code": code}, {}, {"code": code, "totp_key": TOTP_KEY}):
        with pytest.raises(ApiError, match="name, password or code is wrong"):
            log_in(cluster[1], "ann", **body)
    guess = {"name": "nobody", "password": PASSWORD}
    statuses = (STRANGER.request(cluster[3], "POST", "/1.0/logins/password", guess)[0] for _ in range(9))
    assert next(status for status in statuses if status != 403) == 429

    shown = json.dumps(
        [cluster[1].get(f"{path}?recursion=1") for path in ("/internal/history", "/1.0/auth/identities")]
    )
    shown += "".join(member.output() for member in cluster.members)
    assert '"ann"' in shown
    assert not [secret for secret in ("argon2", TOTP_KEY, PASSWORD, token.partition(".")[2]) if secret in shown]

    token = cluster[1].command("auth", "reset", "ann").stdout.decode().strip().partition("=")[2]
    assert user_of(second, cluster[2]) == ""
    with pytest.raises(ApiError, match="is wrong"):
        log_in(cluster[2], "ann", code=totp_code())
    assert user_of(accept(cluster[2], token, totp_key=TOTP_KEY, code=totp_code()), cluster[1]) == "ann"


@pytest.mark.release
def test_account_follows_its_roles(cluster: Cluster) -> None:
    url = "/1.0/auth/identities/password/bob"
    viewer = accept(cluster[2], invite(cluster[1], "bob", role="viewer", project="default"))
    assert viewer.call(cluster[3], "GET", "/1.0/profiles")
    for path, body in (("/1.0/profiles", {"name": "x"}), (INVITATIONS, {"name": "eve", "role": "admin"})):
        with pytest.raises(ApiError, match="not authorized"):
            viewer.call(cluster[3], "POST", path, body)

    cluster[1].post("/1.0/auth/grants", {"identity": "password/bob", "role": "admin"})
    assert user_of(viewer, cluster[3]) == ""
    for rule in ("none", ""):
        cluster[1].patch("/1.0", {"config": {"core.ui_second_factor": rule}})
        assert user_of(viewer, cluster[3]) == "", "an ended session does not come back"
    assert log_in(cluster[3], "bob") == {"secret": "", "needs_second_factor": True}
    admin = browser_of(log_in(cluster[3], "bob", totp_key=TOTP_KEY, code=totp_code()))
    assert user_of(viewer, cluster[3]) == "", "its password alone has opened that session"
    for method, path, request in (
        ("POST", "/1.0/cluster/members", {"server_name": "evil"}),
        ("POST", "/1.0/certificates", {"name": "evil", "type": "client", "token": True}),
        ("POST", "/1.0/auth/identities/tls", {"name": "evil", "token": True}),
        ("GET", "/internal/cluster/backup", None),
    ):
        with pytest.raises(ApiError, match="needs a fresh code"):
            admin.call(cluster[3], method, path, request)
    admin.call(cluster[3], "POST", "/1.0/logins/current/confirm", {"code": totp_code(steps_ahead=1)})
    token = admin.call(cluster[3], "POST", INVITATIONS, {"name": "eve", "role": "viewer"})["path"].partition("=")[2]

    cluster[1].patch(url, {"blocked": True})
    assert user_of(admin, cluster[2]) == ""
    with pytest.raises(ApiError, match="is wrong"):
        log_in(cluster[2], "bob", code=totp_code(steps_ahead=1))
    with pytest.raises(ApiError, match="invitation is invalid"):
        accept(cluster[2], token)
    cluster[1].delete(url)
    assert "bob" not in json.dumps(cluster[1].get("/1.0/auth/identities?recursion=1"))


def test_recovery_code_works_once_and_wrong_codes_raise_a_warning(cluster: Cluster) -> None:
    def status_of(member: Daemon, code: str) -> int:
        body = {"name": "cleo", "password": PASSWORD, "code": code}
        return Client().request(member, "POST", "/1.0/logins/password", body)[0]

    def is_warned() -> bool:
        return "repeated_wrong_codes" in json.dumps(cluster[1].get("/internal/doctor"))

    cleo = accept(cluster[1], invite(cluster[1], "cleo", role="viewer"), totp_key=TOTP_KEY, code=totp_code())
    proof = {"password": PASSWORD, "code": totp_code(steps_ahead=1)}
    codes = cleo.call(cluster[1], "POST", "/1.0/auth/account/recovery-codes", proof)["codes"]
    with ThreadPoolExecutor() as pool:
        assert sorted(pool.map(status_of, cluster.members, [codes[0]] * 3)) == [200, 403, 403]
    assert not is_warned()

    assert [status_of(member, "12345") for member in cluster.members] == [403] * 3  # The two above count too.
    within(60, "the warning", is_warned)
    change = {"password": PASSWORD, "code": codes[1], "new_password": "lantern orbit fudge 91"}
    cleo.call(cluster[1], "POST", "/1.0/auth/account/password", change)
    within(60, "the end of the warning", lambda: not is_warned())
    table = cluster[1].command("history", "--author", "cleo").stdout.decode()
    assert "Changed the password of cleo" in table
    assert "password:" not in table
