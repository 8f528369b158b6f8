"""The /1.0/certificates endpoints, which manage the trust store."""

from datetime import UTC, datetime

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, operation, sync
from lxdnode.api.route import ApiBlueprint
from lxdnode.api.types.certificates import Certificate, CertificatePut, CertificatesPost
from lxdnode.drivers.storage.keys import expiry_time
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.certificates import tokens
from lxdnode.node.certificates.records import Certificate as Record
from lxdnode.node.certificates.records import Token
from lxdnode.node.errors import Forbidden, Invalid
from lxdnode.node.http.operation_websockets import new_secret
from lxdnode.node.members.records import MEMBERS, SERVING
from lxdnode.node.operations.operations import ownerless_id
from lxdnode.node.server.environment import addresses_of
from lxdnode.node.settings.keys import ADDRESS, TOKEN_EXPIRY
from lxdnode.node.store.tables import Tx

blueprint = ApiBlueprint("certificates", __name__)


@blueprint.api_route("GET", "/1.0/certificates", response=list[Certificate])
async def list_certificates(request: ApiRequest) -> Response:
    """List the trusted certificates as URLs or, with `recursion`, as objects."""
    view = await request.view()
    if request.recursion:
        return sync([_render(fingerprint, record) for fingerprint, record in certificate_db.list_all(view)])
    return sync([_url(fingerprint) for fingerprint, _record in certificate_db.list_all(view)])


@blueprint.api_route("POST", "/1.0/certificates", allow_untrusted=True, body=CertificatesPost, idempotent=True)
async def add_certificate(request: ApiRequest) -> Response:
    """Add the certificate in the body, or else the client's own, to the trust store.

    Untrusted clients must supply a trust token or the trust password. With `token`, a trusted client gets a new token.
    """
    body = await request.json(CertificatesPost)
    _refuse_restricted(body)
    if body.token:
        return await _issue_token(request, body)
    if not request.caller.trusted and (secret := tokens.secret_of(body.trust_token or body.password)) is not None:
        return await _redeem_token(request, body, secret)
    check = await request.services.configuration.authorize(body.password, is_trusted=request.caller.trusted)
    certificate_db.check_type(body.type)
    der, name = _presented(request, body)

    def add(tx: Tx) -> str:
        check(tx)
        return certificate_db.add(tx, der, name, body.type)

    return created(_url(await request.transact(add)))


def _refuse_restricted(body: CertificatesPost | CertificatePut) -> None:
    if body.restricted:
        raise Invalid("Restricted certificates are not supported: every client certificate has full access")


async def _issue_token(request: ApiRequest, body: CertificatesPost) -> Response:
    node, caller = request.node, request.caller
    if not caller.trusted:
        raise Forbidden
    if body.certificate:
        raise Invalid("Can't use certificate if token is requested")
    if body.type != "client":
        raise Invalid("Tokens can only be issued for client certificates")
    addresses = addresses_of(node.settings.get(ADDRESS))
    if not addresses:
        raise Invalid(f"Can't issue token when server isn't listening on network: set {ADDRESS}")
    # The other members come last. They keep the token usable while this member is down.
    addresses += [member.address for _id, member in node.store.view().all(MEMBERS) if member.phase in SERVING]
    now = datetime.now(UTC)
    token = Token(
        name=body.name,
        secret=new_secret(),
        addresses=list(dict.fromkeys(filter(None, addresses))),
        fingerprint=node.server_keypair.fingerprint,
        created_at=now.timestamp(),
        expires_at=expiry_time(node.settings.get(TOKEN_EXPIRY), now),
        issuer=caller.author,
        issuer_login=caller.login,
    )
    id = ownerless_id()
    await request.transact(lambda tx: tokens.issue(tx, id, token))
    return operation(tokens.TokenOperation(id, token))


async def _redeem_token(request: ApiRequest, body: CertificatesPost, secret: str) -> Response:
    der, address = _presented(request, body)
    await request.view()  # Another member may have issued the token a moment ago.
    fingerprint = await request.transact(
        lambda tx: certificate_db.add(tx, der, tokens.redeem(tx, secret).name or address)
    )
    return created(_url(fingerprint))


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


@blueprint.api_route("GET", "/1.0/certificates/<fingerprint>", response=Certificate)
async def show_certificate(request: ApiRequest) -> Response:
    """Get a trusted certificate by its fingerprint or a fingerprint prefix."""
    rendered = _render(*certificate_db.find(await request.view(), request.arguments["fingerprint"]))
    return sync(rendered, etag=etag_of(rendered))


@blueprint.api_route(
    "PUT", "/1.0/certificates/<fingerprint>", extension="certificate_update", body=CertificatePut, idempotent=True
)
async def replace_certificate(request: ApiRequest) -> Response:
    """Replace a trusted certificate's name. Its type cannot be changed."""
    body = await request.json(CertificatePut)
    _refuse_restricted(body)
    return await _change(request, body.name or "", body.type or "")


@blueprint.api_route(
    "PATCH", "/1.0/certificates/<fingerprint>", extension="certificate_update", body=CertificatePut, idempotent=True
)
async def patch_certificate(request: ApiRequest) -> Response:
    """Update the given fields of a trusted certificate."""
    body = await request.json(CertificatePut)
    _refuse_restricted(body)
    return await _change(request, body.name, body.type)


async def _change(request: ApiRequest, name: str | None, kind: str | None) -> Response:
    def change(tx: Tx) -> None:
        fingerprint, record = certificate_db.find(tx, request.arguments["fingerprint"])
        request.check_etag(etag_of(_render(fingerprint, record)))
        certificate_db.change(tx, fingerprint, name, kind)

    await request.transact(change)
    return empty()


@blueprint.api_route("DELETE", "/1.0/certificates/<fingerprint>", idempotent=True)
async def delete_certificate(request: ApiRequest) -> Response:
    """Remove a certificate from the trust store. This closes its connections and revokes the tokens that it issued."""

    def remove(tx: Tx) -> None:
        fingerprint = certificate_db.remove(tx, request.arguments["fingerprint"])
        tokens.revoke_issued_by(tx, f"certificate:{fingerprint}")

    await request.transact(remove)
    return empty()


def _url(fingerprint: str) -> str:
    return f"/1.0/certificates/{fingerprint}"


def _render(fingerprint: str, record: Record) -> Certificate:
    return Certificate(record.name, record.type, record.certificate, fingerprint)
