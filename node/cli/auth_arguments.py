"""How the `lxd-node auth` commands name identities and permissions."""

from typing import Any
from urllib.parse import quote

import click

from lxdnode.node.cli.arguments import current_project
from lxdnode.node.cli.client import ApiError, Client

IDENTITIES = "/1.0/auth/identities"
_PROVIDER_GROUP = "provider-group/"
_SHORT_ID = 12

on_project = click.option("--project", help="Apply to this project, instead of the whole server.")
on_instance = click.option(
    "--instance", help="Apply only to this instance, in --project or else in the current project."
)


def object_url(collection: str, name: str) -> str:
    """Return the URL of a named object of a collection."""
    return f"{collection}/{quote(name, safe='')}"


def scope(project: str | None, instance: str | None) -> dict[str, str]:
    """Return the values of --project and --instance under the keys `project` and `instance`, with "" for no value."""
    if "" in (project, instance):  # An unset shell variable must not widen a grant.
        raise click.UsageError("--project and --instance cannot be empty: give a name, or leave the option out")
    return {"project": project or (current_project() if instance else ""), "instance": instance or ""}


def permission(entitlement: str, project: str | None, instance: str | None) -> dict[str, str]:
    """Build a permission for the API: on the instance if one is given, else on the project, else on the server."""
    project = scope(project, instance)["project"]
    if instance:
        url = f"{object_url('/1.0/instances', instance)}?project={quote(project, safe='')}"
        return {"entity_type": "instance", "url": url, "entitlement": entitlement}
    if project:
        return {"entity_type": "project", "url": object_url("/1.0/projects", project), "entitlement": entitlement}
    return {"entity_type": "server", "url": "/1.0", "entitlement": entitlement}


def provider_group(who: str) -> str | None:
    """Return NAME if the argument has the form provider-group/NAME, which means a group of the identity provider."""
    return who.removeprefix(_PROVIDER_GROUP) if who.startswith(_PROVIDER_GROUP) else None


def reference(identity: dict[str, Any]) -> str:
    """Return the unique name of an identity from the API: its authentication method and its ID, as METHOD/ID."""
    return f"{identity['authentication_method']}/{identity['id']}"


def shorten(full: str) -> str:
    """Shorten an identity's METHOD/ID for display, to a form that `find_identity` still accepts."""
    return full[: full.index("/") + 1 + _SHORT_ID]


def find_identity(client: Client, who: str) -> str:
    """Look up the identity that the user means, and return its authentication method and ID as METHOD/ID.

    `who` is an email address, a name or the start of an ID, optionally after METHOD/.

    Raises:
        ApiError: No identity matches, or several do.
    """
    by_id = []
    by_name = []
    for identity in client.request("GET", f"{IDENTITIES}?recursion=1"):
        name = who.removeprefix(f"{identity['authentication_method']}/")
        if len(name) >= _SHORT_ID and identity["id"].startswith(name):
            by_id.append(reference(identity))
        elif name and name == identity["email" if identity["authentication_method"] == "oidc" else "name"]:
            by_name.append(reference(identity))
    # OIDC users choose their names, so those never count. An email address must not shadow an ID.
    found = by_id or by_name
    if not found:
        raise ApiError(
            f'Identity "{who}" not found. A user of single sign-on must log in once first. Then name the user by a '
            "verified email address or an ID. See: lxd-node auth identity list",
            404,
        )
    if len(found) > 1:
        raise ApiError(f'Several identities are named "{who}". Use one of: {", ".join(map(shorten, found))}')
    return found[0]


def identity_url(client: Client, who: str) -> str:
    """Return the URL of the identity that `find_identity` finds."""
    return f"{IDENTITIES}/{find_identity(client, who)}"
