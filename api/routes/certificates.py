"""The /1.0/certificates endpoints, which manage the trust store."""

from datetime import UTC, datetime

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.certificates import Certificate, CertificatePut, CertificatesPost
from lxdnode.drivers.config import is_true
from lxdnode.drivers.errors import with_remedy
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.certificates import tokens
from lxdnode.node.errors import Forbidden, Invalid, not_found
from lxdnode.node.http.operation_websockets import new_secret
from lxdnode.node.operations.operations import ownerless_id
from lxdnode.node.records.certificates import Certificate as Record
from lxdnode.node.records.certificates import Token
from lxdnode.node.records.lifecycle_events import requestor_of
from lxdnode.node.records.members import MEMBERS, SERVING
from lxdnode.node.records.projects import names_of_ids
from lxdnode.node.server.environment import addresses_of
from lxdnode.node.settings.keys import ADDRESS, TOKEN_EXPIRY, TRUST_CA
from lxdnode.node.settings.settings import value_of
from lxdnode.node.store.tables import Tx, View
from lxdnode.node.tls.fingerprint import fingerprint_of

blueprint = ApiBlueprint("certificates", __name__, needs_project=False)


@blueprint.api_route("GET", "/1.0/certificates", permission=Permission.CLIENT, response=list[Certificate])
async def list_certificates(request: ApiRequest) -> Response:
    """List the trusted certificates as URLs or, with `recursion`, as objects. A restricted client sees its own."""
    view, caller = await request.view(), request.caller
    entries = [entry for entry in certificate_db.list_all(view) if caller.is_admin or entry[0] == caller.certificate]
    if request.recursion:
        return sync([_render(view, fingerprint, record) for fingerprint, record in entries])
    return sync([_url(fingerprint) for fingerprint, _record in entries])


@blueprint.api_route(
    "POST", "/1.0/certificates", permission=Permission.ADMIN, allow_untrusted=True, body=CertificatesPost
)
async def add_certificate(request: ApiRequest) -> Response:
    """Add the certificate in the body, or else the client's own, to the trust store.

    Untrusted clients must supply a trust token or the trust password. With `token`, an administrator gets a new token.
    """
    body = await request.json(CertificatesPost)
    if body.token:
        return await _issue_token(request, body)
    if not request.caller.trusted and (secret := tokens.secret_of(body.trust_token or body.password)) is not None:
        return created(_url(await redeem_token(request, body, secret)))
    check = await request.services.configuration.authorize(body.password, is_trusted=request.caller.trusted)
    certificate_db.check_type(body.type)
    der, name = _presented(request, body)
    await _prepare_restriction(request, body)

    def add(tx: Tx) -> str:
        check(tx)
        ids = certificate_db.project_ids(tx, body.projects)
        return certificate_db.add(
            tx, der, name, body.type, restricted=body.restricted, projects=ids.values(), description=body.description
        )

    return created(_url(await request.transact(add)))


async def _prepare_restriction(request: ApiRequest, body: CertificatesPost) -> None:
    """Refuse projects that would have no effect, and wait until this member knows all projects."""
    if body.projects:
        if not body.restricted:
            raise Invalid("A certificate that is not restricted has access to all projects: add --restricted")
        await request.view()


def new_token(request: ApiRequest, name: str, *, restricted: bool) -> Token:
    """Return an unsaved trust token for a client. Raises Invalid if the server is not on the network."""
    node = request.node
    caller = request.caller
    addresses = addresses_of(node.settings.get(ADDRESS))
    if not addresses:
        raise Invalid(with_remedy("Can't issue token when server isn't listening on network", f"Set {ADDRESS}"))
    # The other members come last. They keep the token usable while this member is down.
    addresses += [member.address for _id, member in node.store.view().all(MEMBERS) if member.phase in SERVING]
    now = datetime.now(UTC)
    return Token(
        name=name,
        secret=new_secret(),
        addresses=list(dict.fromkeys(filter(None, addresses))),
        fingerprint=node.server_keypair.fingerprint,
        created_at=now.timestamp(),
        expires_at=caller.limit_expiry(expiry_time(node.settings.get(TOKEN_EXPIRY), now)),
        issuer=caller.author,
        issuer_login=caller.login,
        requestor=requestor_of(caller.author),
        restricted=restricted,
    )


async def _issue_token(request: ApiRequest, body: CertificatesPost) -> Response:
    if not request.caller.trusted:
        raise Forbidden
    if body.certificate:
        raise Invalid("Can't use certificate if token is requested")
    if body.type != "client":
        raise Invalid("Tokens can only be issued for client certificates")
    token = new_token(request, body.name, restricted=body.restricted)
    await _prepare_restriction(request, body)
    id = ownerless_id()

    def issue(tx: Tx) -> Token:
        issued = msgspec.structs.replace(
            token, description=body.description, projects=certificate_db.project_ids(tx, body.projects)
        )
        tokens.issue(tx, id, issued)
        return issued

    return operation(tokens.TokenOperation(id, await request.transact(issue)))


async def redeem_token(request: ApiRequest, body: CertificatesPost, secret: str) -> str:
    """Trust a client's certificate in exchange for a token, and return its fingerprint, or raise Forbidden."""
    der, address = _presented(request, body)
    await request.view()  # Another member may have issued the token a moment ago.

    def redeem(tx: Tx) -> str:
        token = tokens.redeem(tx, secret)
        return certificate_db.add(
            tx,
            der,
            token.name or address,
            restricted=token.restricted,
            projects=token.projects.values(),
            groups=token.groups,
            description=token.description,
        )

    return await request.transact(redeem)


def _presented(request: ApiRequest, body: CertificatesPost) -> tuple[bytes, str]:
    """Return the DER certificate to trust and its name.

    If the body has none, the connection's certificate is used and named after the client's address, as in LXD.
    """
    if body.certificate:
        return certificate_db.decode(body.certificate), body.name
    peer = request.caller.peer
    if peer.kind != "tls":
        raise Invalid("Can't use TLS data on non-TLS link: send the certificate in the request body")
    if not peer.certificate or not peer.signed:
        raise Invalid(
            "No client certificate provided: present one in the TLS handshake, or send it in the request body"
        )
    return certificate_db.check_parsable(peer.certificate), peer.address.rpartition(":")[0].strip("[]") or peer.address


@blueprint.api_route("GET", "/1.0/certificates/<fingerprint>", permission=Permission.CLIENT, response=Certificate)
async def show_certificate(request: ApiRequest) -> Response:
    """Get a trusted certificate by its fingerprint or a fingerprint prefix."""
    rendered = _find(request, await request.view())
    return sync(rendered, etag=etag_of(rendered))


@blueprint.api_route(
    "PUT",
    "/1.0/certificates/<fingerprint>",
    permission=Permission.CLIENT,
    extension="certificate_update",
    body=CertificatePut,
)
async def replace_certificate(request: ApiRequest) -> Response:
    """Replace a trusted certificate's name and restriction, and with `certificate` the certificate itself.

    Without `description`, which LXD's clients do not know, that is kept.
    The type cannot be changed. A restricted client can change nothing but its own `certificate`.
    """
    body = await request.json(CertificatePut)
    complete = CertificatePut(
        body.name or "", body.type or "", bool(body.restricted), body.projects or [], body.certificate, body.description
    )
    return await _change(request, complete)


@blueprint.api_route(
    "PATCH",
    "/1.0/certificates/<fingerprint>",
    permission=Permission.CLIENT,
    extension="certificate_update",
    body=CertificatePut,
)
async def patch_certificate(request: ApiRequest) -> Response:
    """Update the given fields of a trusted certificate."""
    return await _change(request, await request.json(CertificatePut))


async def _change(request: ApiRequest, body: CertificatePut) -> Response:
    der = certificate_db.decode_pem(body.certificate) if body.certificate else None

    def change(tx: Tx) -> None:
        old = _find(request, tx)
        request.check_etag(etag_of(old))
        name = old.name if body.name is None else body.name
        kind = old.type if body.type is None else body.type
        restricted = old.restricted if body.restricted is None else body.restricted
        projects = old.projects if body.projects is None else sorted(set(body.projects))
        description = old.description if body.description is None else body.description
        wanted = (name, kind, restricted, projects, description)
        if wanted != (old.name, old.type, old.restricted, old.projects, old.description):
            request.require_admin("changing a certificate's name, description, type or restriction")
            certificate_db.change(tx, old.fingerprint, *wanted)
        if der is not None and fingerprint_of(der) != old.fingerprint:
            renew(request, tx, old.fingerprint, der)
        if restricted and not old.restricted:
            tokens.revoke_issued_by(tx, f"certificate:{old.fingerprint}")

    await request.view()  # Another member may have created a project a moment ago.
    await request.transact(change)
    return empty()


def renew(request: ApiRequest, tx: Tx, fingerprint: str, der: bytes) -> None:
    """Replace a trusted certificate by a DER certificate. Raises Forbidden if that would widen the caller's access."""
    # The old certificate would leave the trust store, and the CA's signature would give it full access.
    if is_true(value_of(tx, 0, TRUST_CA)):
        request.require_admin(f"replacing a certificate while {TRUST_CA} is set")
    if request.caller.session:  # It would turn a login into permanent access.
        request.require_admin("replacing a certificate from a browser login")
    certificate_db.renew(tx, fingerprint, der)
    tokens.revoke_with_logins(tx, f"certificate:{fingerprint}")


def _find(request: ApiRequest, view: View) -> Certificate:
    """Return the certificate in the request's path. For a restricted client, only its own exists."""
    prefix = request.arguments["fingerprint"]
    if not request.caller.is_admin:
        if not request.caller.certificate.startswith(prefix):
            raise not_found("Certificate", prefix)
        prefix = request.caller.certificate
    return _render(view, *certificate_db.find(view, prefix))


@blueprint.api_route("DELETE", "/1.0/certificates/<fingerprint>", permission=Permission.ADMIN)
async def delete_certificate(request: ApiRequest) -> Response:
    """Remove a certificate from the trust store. This closes its connections and revokes its tokens and logins."""

    def remove(tx: Tx) -> None:
        fingerprint = certificate_db.remove(tx, request.arguments["fingerprint"])
        tokens.revoke_with_logins(tx, f"certificate:{fingerprint}")

    await request.transact(remove)
    return empty()


def _url(fingerprint: str) -> str:
    return f"/1.0/certificates/{fingerprint}"


def _render(view: View, fingerprint: str, record: Record) -> Certificate:
    projects = names_of_ids(view, record.projects)
    return Certificate(
        record.name, record.type, record.certificate, fingerprint, record.restricted, projects, record.description
    )
