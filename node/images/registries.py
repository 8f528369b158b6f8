"""The credentials and certificates that each project has for OCI registries."""

import uuid
from urllib.parse import unquote

import msgspec

from lxdnode.drivers.oci.reference import registry_name
from lxdnode.node.errors import Invalid
from lxdnode.node.records.images import REGISTRIES, Registry, Remote
from lxdnode.node.records.projects import get_project
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of_pem

_MAX_SIZE = 64 << 10


def _check(registry: Registry) -> None:
    if len(registry.username) + len(registry.secret) + len(registry.certificate) > _MAX_SIZE:
        raise Invalid(f"The credentials and the certificate of a registry may have at most {_MAX_SIZE} bytes in total")
    if bool(registry.username) != bool(registry.secret) or ":" in registry.username:
        raise Invalid("A login to a registry needs a user name without a colon, and a password")
    if "PRIVATE KEY" in registry.certificate:
        raise Invalid("Invalid certificate for a registry: remove the private key")
    try:
        if registry.certificate:
            fingerprint_of_pem(registry.certificate)
    except ValueError:
        raise Invalid(
            "Invalid certificate for a registry: give the certificate of the registry's CA, in PEM format"
        ) from None


def put(tx: Tx, registry: Registry) -> None:
    """Create or replace a project's record for a registry. Raises Invalid, or NotFound for the project."""
    _check(registry)
    if not (registry.username or registry.certificate):
        raise Invalid(f'Nothing to store for registry "{registry.name}": give credentials or a certificate')
    get_project(tx, registry.project)
    if (id := tx.find(REGISTRIES.kind, registry.name, registry.project)) is None:
        id = str(uuid.uuid4())
        tx.register_name(REGISTRIES.kind, registry.name, id, project=registry.project)
    tx.put(REGISTRIES, id, registry)


def find(view: View, project: str, name: str) -> tuple[str, Registry]:
    """Return the ID and the record of a project's registry. Raises InvalidSetting or NotFound."""
    return view.get_by_name(REGISTRIES, registry_name(name), project)


def delete(tx: Tx, project: str, name: str) -> None:
    """Delete a project's record for a registry."""
    id, registry = find(tx, project, name)
    tx.delete(REGISTRIES, id)
    tx.release_name(REGISTRIES.kind, registry.name, project)


def login_for(view: View, source: Remote, secret: str) -> Registry:
    """Return the credentials and the certificate for a pull: those of the request, or else the stored ones.

    Args:
        secret: USER:PASSWORD as in a URL, or "".

    Raises:
        Invalid: The credentials or the certificate of the request are malformed.
    """
    id = view.find(REGISTRIES.kind, source.reference.registry, source.project)
    login = (view.get(REGISTRIES, id) if id else None) or Registry()
    if source.restricted and source.certificate not in ("", login.certificate):
        login = Registry()  # With its own authority, the client could pose as the registry and read the password.
    if secret:
        username, _, password = secret.partition(":")
        login = msgspec.structs.replace(login, username=unquote(username), secret=unquote(password))
    login = msgspec.structs.replace(login, certificate=source.certificate or login.certificate)
    _check(login)
    return login
