"""The `lxd-node auth` commands, and the doctor's check of access."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Daemon
from tests.harness.oidc import bearer, catch_up, sso_cluster
from tests.harness.projects import create, temporary_project
from tests.harness.restricted import Client

GRANTS = "/1.0/auth/grants"
GROUPS = "/1.0/auth/groups"
MAPPINGS = "/1.0/auth/identity-provider-groups"
DB = "/1.0/instances/db?project=web"


def auth(server: Daemon, command: str, code: int = 0) -> str:
    """Run `lxd-node auth`, check its exit code, and return both its outputs."""
    done = server.command("auth", *command.split(" "), check=False)
    output = (done.stdout + done.stderr).decode()
    assert done.returncode == code, output
    return output


def findings(server: Daemon) -> list[str]:
    return [one["type"] for one in server.get("/internal/doctor")["findings"] if one["check"] == "access"]


@pytest.fixture
def alice(server: Daemon, tmp_path: Path) -> Iterator[Client]:
    """A TLS identity without access, on a server that has the instance db in the project web."""
    client = Client.generate(tmp_path / "alice")
    server.post("/1.0/auth/identities/tls", {"name": "alice", "certificate": client.pem})
    with temporary_project(server, "web"):
        create(server, "web", "db")
        yield client
    for collection in ("/1.0/auth/identities", GROUPS, MAPPINGS):
        for url in server.get(collection):
            server.delete(url)


def test_role_is_granted_explained_and_revoked(server: Daemon, alice: Client) -> None:
    assert alice.request(server, "GET", DB)[0] == 403
    assert auth(server, "grant alice viewer --project web") == 'Granted viewer of project "web" to alice\n'
    assert [alice.request(server, method, DB)[0] for method in ("GET", "DELETE")] == [200, 403]
    assert auth(server, "list --format csv") == f"alice,tls/{alice.fingerprint[:12]},viewer,web,,\n"
    assert 'group "web-viewer"' in auth(server, "explain alice can_view --project web --instance db")
    assert auth(server, "explain alice can_exec --project web --instance db", 3).startswith("Denied")

    auth(server, f"block tls/{alice.fingerprint[:12]}")
    assert alice.request(server, "GET", DB)[0] == 403
    auth(server, "unblock alice")
    assert alice.request(server, "GET", DB)[0] == 200
    assert "Warning" not in auth(server, "revoke alice viewer --project web")
    assert alice.request(server, "GET", DB)[0] == 403
    assert server.get(GROUPS) == []


def test_token_of_a_new_identity_works_with_lxc(server: Daemon, alice: Client, tmp_path: Path) -> None:
    client = Client.generate(tmp_path / "ci")
    token = auth(server, "identity create ci").strip()
    auth(server, "grant ci user --project web --instance db")
    client.lxc(server, "remote", "add", "corp", token)
    assert client.lxc(server, "list", "corp:", "-cn", "-fcsv") == "db\n"
    auth(server, "identity delete ci")
    assert client.request(server, "GET", DB)[0] == 403


def test_role_stays_with_a_renamed_instance(server: Daemon, alice: Client) -> None:
    role = {"role": "user", "project": "web", "instance": "db"}
    server.post(GRANTS, role | {"identity": "tls/alice"})
    server.post(DB, {"name": "old"})
    create(server, "web", "db")
    for _ in range(2):
        server.post(GRANTS, role | {"provider_group": "staff"})
    assert [(one["name"], one["instance"]) for one in server.get(GRANTS)] == [("alice", "old"), ("staff", "db")]
    server.delete(DB)
    server.post(f"{GRANTS}/revoke", role | {"identity": "tls/alice", "instance": "old"})
    assert server.get(GROUPS) == []


def test_edited_group_is_not_used_for_a_role(server: Daemon, alice: Client) -> None:
    server.post(GRANTS, {"role": "viewer", "project": "web", "provider_group": "staff"})
    auth(server, "group allow web-viewer admin")
    server.post(GRANTS, {"role": "viewer", "project": "web", "identity": "tls/alice"})
    assert [alice.request(server, method, DB)[0] for method in ("GET", "DELETE")] == [200, 403]


@pytest.mark.release
def test_groups(server: Daemon, alice: Client) -> None:
    for command in (
        "create a",
        "allow a viewer --project web",
        "add a alice",
        "add a provider-group//x/y",
        "rename a b",
    ):
        auth(server, f"group {command}")
    assert auth(server, "group list --format csv") == "b,viewer:/1.0/projects/web,1,/x/y,\n"
    server.post(GRANTS, {"role": "viewer", "project": "web", "identity": "tls/alice"})
    assert "still has this access" in auth(server, "revoke alice viewer --project web")
    assert "was not granted" in auth(server, "revoke alice viewer --project web", 1)
    assert alice.request(server, "GET", DB)[0] == 200
    auth(server, "group disallow b viewer --project web")
    assert alice.request(server, "GET", DB)[0] == 403
    auth(server, "group remove b alice")
    assert json.loads(auth(server, "identity list --format json"))[0]["groups"] == []
    auth(server, "group delete b")
    assert server.get(GROUPS) == []


def test_mistakes_grant_nothing(server: Daemon, alice: Client, tmp_path: Path) -> None:
    assert "cannot be empty" in auth(server, "grant alice viewer --project=", 2)
    assert "must log in once" in auth(server, "grant bob viewer", 1)
    assert "operator,project," in auth(server, "roles --format csv")
    assert "can_exec,instance," in auth(server, "entitlements --format csv")
    for mistake, status in (
        ({"role": "operator"}, 400),
        ({"role": "admin", "project": "web"}, 400),
        ({"projects": "web"}, 400),
        ({"provider_group": "staff"}, 400),
        ({"project": "missing"}, 404),
    ):
        with pytest.raises(ApiError) as failure:
            server.post(GRANTS, {"role": "viewer", "identity": "tls/alice"} | mistake)
        assert failure.value.code == status
    (tmp_path / "other").mkdir()
    Client.generate(tmp_path / "other" / "alice").trust([server], [])
    assert "Several identities" in auth(server, "grant alice viewer", 1)
    assert server.get(GROUPS) == []


def test_grant_and_doctor_warn_of_unintended_effects(server: Daemon, alice: Client) -> None:
    output = auth(server, "grant provider-group/staff operator --project web")
    assert "restricted=true" in output
    assert "oidc.groups.claim" in output
    assert findings(server) == ["Role amounts to root access", "Groups of the identity provider are ignored"]
    server.post(GRANTS, {"role": "operator", "project": "web", "identity": "tls/alice"})
    auth(server, "revoke provider-group/staff operator --project web")
    server.patch("/1.0/projects/web", {"config": {"restricted": "true"}})
    assert findings(server) == []
    assert server.get(MAPPINGS) == []
    assert alice.request(server, "GET", DB)[0] == 200


@pytest.mark.release
def test_person_gets_roles_by_email_and_from_the_provider(directory: Path) -> None:
    with sso_cluster(directory) as (cluster, provider):
        bob = bearer(provider.token("bob", groups=["/org/developers"]))

        def status_after(command: str) -> int:
            auth(cluster[2], command)
            catch_up(cluster)
            return bob.request(cluster[1], "GET", "/1.0/profiles/default")[0]

        assert status_after("list") == 403
        assert status_after("grant bob@example.org admin") == 200
        assert status_after("revoke bob@example.org admin") == 403
        assert status_after("grant provider-group//org/developers viewer") == 200
        assert "/org/developers" in auth(cluster[2], "explain bob@example.org can_view_profiles --project default")
        assert status_after("block bob@example.org") == 403
        assert "blocked" in auth(cluster[2], "explain bob@example.org viewer", 3)
