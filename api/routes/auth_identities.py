"""The /1.0/auth endpoints for identities."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync, sync_list
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.routes import certificates
from lxdnode.api.routes.auth_groups import render_permissions
from lxdnode.api.types import access
from lxdnode.api.types.certificates import CertificatesPost
from lxdnode.drivers.config import is_true
from lxdnode.drivers.cpu_work import compute
from lxdnode.node.auth import accounts, directory, groups
from lxdnode.node.auth.entities import Entity
from lxdnode.node.auth.entitlements import INSTANCE, PROJECT, SERVER, held
from lxdnode.node.auth.explain import explain
from lxdnode.node.auth.grants import Entitlement, Grants
from lxdnode.node.auth.identity import Caller
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.certificates import tokens
from lxdnode.node.errors import AlreadyExists, Forbidden, Invalid
from lxdnode.node.machinery.timeutil import ZERO_TIME, to_datetime
from lxdnode.node.operations.operations import ownerless_id
from lxdnode.node.records.auth import CREDENTIALS, IDENTITIES, OIDC, PASSWORD, TLS
from lxdnode.node.records.lifecycle_events import url
from lxdnode.node.records.projects import project_names
from lxdnode.node.settings.keys import TRUST_CA
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of

blueprint = ApiBlueprint("auth_identities", __name__, needs_project=False)

_route = partial(blueprint.api_route, extension="access_management")
_ALL = "/1.0/auth/identities"
_ONE = f"{_ALL}/<method>/<path:name>"
_url = partial(url, "auth", "identities")


@_route("GET", _ALL, permission=Permission.CLIENT, response=list[access.Identity])
@_route("GET", f"{_ALL}/<method>", permission=Permission.CLIENT, response=list[access.Identity])
async def list_identities(request: ApiRequest) -> Response:
    """List identities as URLs or, with `recursion`, as objects. Without `can_view_identities`, only the caller's."""
    if method := request.arguments.get("method", ""):
        directory.check_method(method)
    view = await request.refresh_caller()
    if request.caller.grants.allows(Entitlement.VIEW_IDENTITIES):
        entries = directory.list_all(view, method)
    else:
        own = directory.entry_of(view, request.caller.identity)
        entries = iter([own] if own and method in ("", own.method) else [])
    return sync_list(_render(view, entry) if request.recursion else _url(entry.method, entry.id) for entry in entries)


@_route("GET", f"{_ALL}/current", permission=Permission.CLIENT, response=access.IdentityInfo)
async def show_current_identity(request: ApiRequest) -> Response:
    """Get the caller's identity, with its effective groups and permissions."""
    view = await request.refresh_caller()
    return sync(await compute(_render_current, view, request.caller))


@_route(
    "POST",
    f"{_ALL}/tls",
    permission=Permission.CREATE_IDENTITIES,
    allow_untrusted=True,
    extension="access_management_tls",
    body=access.IdentitiesTlsPost,
    response=access.IdentityToken,
)
async def create_identity(request: ApiRequest) -> Response:
    """Create a TLS identity that has only the access of its groups.

    With `token` instead of a certificate, the identity is pending until an untrusted client presents the returned token
    as `trust_token`.
    """
    body = await request.json(access.IdentitiesTlsPost)
    if not request.caller.trusted:
        if (secret := tokens.secret_of(body.trust_token)) is None:
            raise Forbidden('not authorized: an untrusted client needs a valid "trust_token"')
        return created(_url(TLS, await certificates.redeem_token(request, CertificatesPost(), secret)))
    if body.trust_token:
        raise Invalid("This client is already trusted. Use the token on the client that it is meant for")
    if body.token == bool(body.certificate):
        raise Invalid('A TLS identity needs either "certificate" or "token": true')
    groups.check_foreign_name(body.name)
    if body.token:
        return await _create_pending(request, body)
    is_pem = "-----BEGIN" in body.certificate
    der = certificate_db.decode_pem(body.certificate) if is_pem else certificate_db.decode(body.certificate)

    def add(tx: Tx) -> str:
        return certificate_db.add(tx, der, body.name, restricted=True, groups=_check_new(tx, body))

    return created(_url(TLS, await request.transact(add, pure=True)))


def _check_new(tx: Tx, body: access.IdentitiesTlsPost) -> list[str]:
    """Check that an identity can be created, and return the IDs of its groups."""
    if any(entry.name == body.name for entry in directory.list_all(tx, TLS)):
        raise AlreadyExists(f'Identity "{body.name}" already exists. Delete it, or choose another name')
    return groups.ids_of(tx, body.groups)


async def _create_pending(request: ApiRequest, body: access.IdentitiesTlsPost) -> Response:
    token = certificates.new_token(request, body.name, restricted=True)
    id = ownerless_id()

    def issue(tx: Tx) -> None:
        tokens.issue(tx, id, msgspec.structs.replace(token, groups=_check_new(tx, body)))
        tx.event("identity-created", _url(TLS, id))

    await request.transact(issue, pure=True)
    expires_at = to_datetime(token.expires_at or ZERO_TIME)
    kind = directory.FINE_GRAINED
    return sync(access.IdentityToken(token.name, token.fingerprint, token.addresses, token.secret, expires_at, kind))


@_route("GET", _ONE, permission=Permission.VIEW_IDENTITIES, response=access.Identity)
async def show_identity(request: ApiRequest) -> Response:
    """Get an identity and its ETag, by its ID or by a name or verified email address that no other has."""
    view = await request.view()
    rendered = _render(view, await compute(_find, request, view))
    return sync(rendered, etag=etag_of(rendered))


@_route("PUT", _ONE, permission=Permission.EDIT_IDENTITIES, body=access.IdentityPut)
@_route("PATCH", _ONE, permission=Permission.EDIT_IDENTITIES, body=access.IdentityPut)
async def change_identity(request: ApiRequest) -> Response:
    """Change an identity's groups or certificate, or block it. PUT replaces the groups, and PATCH adds to them."""
    body = await request.json(access.IdentityPut)
    der = certificate_db.decode_pem(body.tls_certificate) if body.tls_certificate else None

    def change(tx: Tx) -> None:
        entry = _find(request, tx)
        old = _render(tx, entry)
        request.check_etag(etag_of(old))
        kept = old.groups if request.method == "PATCH" else []
        blocked = old.blocked if body.blocked is None else body.blocked
        directory.update(tx, entry, groups.ids_of(tx, kept + body.groups), blocked=blocked)
        if blocked:
            tokens.revoke_with_logins(tx, entry.author)
        if der is not None and fingerprint_of(der) != entry.id:
            if entry.certificate is None:
                raise Invalid(f'Identity "{entry.name}" has no certificate to replace. Omit "tls_certificate"')
            certificates.renew(request, tx, entry.id, der)

    await request.transact(change, pure=True)
    return empty()


@_route("DELETE", _ONE, permission=Permission.DELETE_IDENTITIES, extension="access_management_tls")
async def delete_identity(request: ApiRequest) -> Response:
    """Delete an identity with its logins and tokens. An OIDC user can log in again, with the provider's groups."""

    def delete(tx: Tx) -> None:
        entry = _find(request, tx)
        if entry.token:
            tokens.revoke(tx, entry.id)
            tx.event("identity-deleted", _url(TLS, entry.id))
        elif entry.certificate:
            if is_true(value_of(tx, 0, TRUST_CA)):  # The CA's signature would give the certificate full access.
                request.require_admin(f"removing a certificate while {TRUST_CA} is set")
            certificate_db.remove(tx, entry.id)
        elif entry.method == PASSWORD:
            accounts.delete(tx, entry.id)
        elif entry.record.blocked:
            raise Invalid(f'Deleting "{entry.name}" would let this blocked user log in again. Unblock the user first')
        else:
            tx.delete(IDENTITIES, entry.id, OIDC)
        tokens.revoke_with_logins(tx, entry.author)

    await request.transact(delete, pure=True)
    return empty()


@blueprint.api_route("GET", "/1.0/auth/explain", permission=Permission.CLIENT, response=access.Explanation)
async def explain_permission(request: ApiRequest) -> Response:
    """Explain why the caller has or lacks `entitlement` on the server, project or instance at `url`.

    `identity=METHOD/NAME` asks about another identity, which needs `can_view_identities` and `can_view_groups`.
    """
    view = await request.refresh_caller()
    identity = request.caller.identity
    if other := request.query.get("identity"):
        request.require_on_server(Entitlement.VIEW_IDENTITIES)
        request.require_on_server(Entitlement.VIEW_GROUPS)
        method, _, name = other.partition("/")
        identity = (await compute(directory.find, view, method, name)).identity
    entity = Entity.parse(request.query.get("url", "/1.0"))
    if request.caller.grants.allows(Entitlement.VIEW_PERMISSIONS):  # Others must not learn what exists.
        entity.find_id(view)
    allowed, reasons = await compute(explain, view, identity, entity, request.query.get("entitlement", ""))
    return sync(access.Explanation(allowed, reasons))


def _find(request: ApiRequest, view: View) -> directory.KnownIdentity:
    return directory.find(view, request.arguments["method"], request.arguments["name"])


def _render(view: View, entry: directory.KnownIdentity) -> access.Identity:
    record = entry.record
    credentials = view.get(CREDENTIALS, entry.id) if entry.method == PASSWORD else None
    return access.Identity(
        authentication_method=entry.method,
        type=f"{entry.type} (pending)" if credentials and not credentials.password_hash else entry.type,
        id=entry.id,
        name=entry.name,
        groups=groups.names_of(view, record.groups),
        tls_certificate=entry.certificate.certificate if entry.certificate else "",
        email=record.email,
        issuer=record.issuer,
        subject=record.subject,
        identity_provider_groups=record.provider_groups,
        blocked=record.blocked,
        has_second_factor=bool(credentials and credentials.totp_key),
    )


def _render_current(view: View, caller: Caller) -> access.IdentityInfo:
    resolved = _render_access(view, caller.grants)
    if (entry := directory.entry_of(view, caller.identity)) is None:
        method = caller.requestor.get("protocol", "cluster")
        name = caller.requestor.get("username", caller.author)
        return access.IdentityInfo(method, "Administrator", name, name, [], access=resolved)
    effective = groups.effective_groups(view, entry.record).values()
    credentials = view.get(CREDENTIALS, entry.id) if entry.method == PASSWORD else None
    return access.IdentityInfo(
        **msgspec.structs.asdict(_render(view, entry)),
        effective_groups=sorted(group.name for group in effective),
        effective_permissions=render_permissions(
            view, (permission for group in effective for permission in group.permissions)
        ),
        fine_grained=entry.method != TLS or entry.type == directory.FINE_GRAINED,
        access=resolved,
        needs_second_factor=credentials is not None and accounts.needs_second_factor(view, entry.record),
        recovery_codes=len(credentials.recovery_hashes) if credentials else 0,
    )


def _render_access(view: View, grants: Grants) -> access.Access:
    if grants.is_admin:
        return access.Access(admin=True)
    names = [name for name in project_names(view) if grants.allows(Entitlement.VIEW_PROJECT, name)]
    instances = {name: {"*": held(grants, INSTANCE, name)} for name in names}
    for id, instance in grants.on_instances.items():
        instances[instance.project][instance.name] = held(grants, INSTANCE, instance.project, id)
    projects = {name: held(grants, PROJECT, name) for name in names}
    return access.Access(server=held(grants, SERVER), projects=projects, instances=instances)
