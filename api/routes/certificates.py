"""The /1.0/certificates endpoints, which manage the trust store."""

from quart.wrappers import Response

from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import created, empty, etag_of, sync
from lxdnode.api.route import route
from lxdnode.api.types.certificates import Certificate, CertificatePut, CertificatesPost
from lxdnode.node.certificates import db as certificate_db
from lxdnode.node.certificates.records import CERTIFICATES
from lxdnode.node.certificates.records import Certificate as Record
from lxdnode.node.errors import Invalid
from lxdnode.node.store.tables import Tx


@route("GET", "/1.0/certificates", answer=list[Certificate])
async def list_certificates(call: ApiRequest) -> Response:
    """List the trusted certificates as URLs or, with `recursion`, as objects."""
    view = await call.view()
    if call.recursion:
        return sync([_render(fingerprint, record) for fingerprint, record in view.all(CERTIFICATES)])
    return sync([_url(fingerprint) for fingerprint, _record in view.all(CERTIFICATES)])


@route("POST", "/1.0/certificates", guest=True, body=CertificatesPost, once=True)
async def add_certificate(call: ApiRequest) -> Response:
    """Add the certificate in the body, or else the client's own, to the trust store.

    Untrusted clients must supply the trust password.
    """
    body = await call.json(CertificatesPost)
    check = await call.parts.configuration.authorize(body.password, is_trusted=call.caller.trusted)
    certificate_db.check_type(body.type)
    der, name = _presented(call, body)

    def add(tx: Tx) -> str:
        check(tx)
        return certificate_db.add(tx, der, name)

    return created(_url(await call.transact(add)))


def _presented(call: ApiRequest, body: CertificatesPost) -> tuple[bytes, str]:
    """Return the DER certificate to trust and its name.

    If the body has none, the connection's certificate is used and named after the client's address, as in LXD.
    """
    if body.certificate:
        return certificate_db.decode(body.certificate), body.name
    peer = call.caller.peer
    if peer.kind != "tls":
        raise Invalid("Can't use TLS data on non-TLS link")
    if not peer.certificate or not peer.signed:
        raise Invalid("No client certificate provided")
    return certificate_db.check_parsable(peer.certificate), peer.address.rpartition(":")[0].strip("[]") or peer.address


@route("GET", "/1.0/certificates/<fingerprint>", answer=Certificate)
async def show_certificate(call: ApiRequest) -> Response:
    """Get a trusted certificate by its fingerprint or a fingerprint prefix."""
    rendered = _render(*certificate_db.find(await call.view(), call.arguments["fingerprint"]))
    return sync(rendered, etag=etag_of(rendered))


@route("PUT", "/1.0/certificates/<fingerprint>", extension="certificate_update", body=CertificatePut, once=True)
async def replace_certificate(call: ApiRequest) -> Response:
    """Replace a trusted certificate's name and type."""
    body = await call.json(CertificatePut)
    return await _change(call, body.name or "", body.type or "")


@route("PATCH", "/1.0/certificates/<fingerprint>", extension="certificate_update", body=CertificatePut, once=True)
async def patch_certificate(call: ApiRequest) -> Response:
    """Update the given fields of a trusted certificate."""
    body = await call.json(CertificatePut)
    return await _change(call, body.name, body.type)


async def _change(call: ApiRequest, name: str | None, kind: str | None) -> Response:
    def change(tx: Tx) -> None:
        fingerprint, record = certificate_db.find(tx, call.arguments["fingerprint"])
        call.check_etag(etag_of(_render(fingerprint, record)))
        certificate_db.change(tx, fingerprint, name, kind)

    await call.transact(change)
    return empty()


@route("DELETE", "/1.0/certificates/<fingerprint>", once=True)
async def delete_certificate(call: ApiRequest) -> Response:
    """Remove a certificate from the trust store, with immediate effect."""
    await call.transact(lambda tx: certificate_db.remove(tx, call.arguments["fingerprint"]))
    return empty()


def _url(fingerprint: str) -> str:
    return f"/1.0/certificates/{fingerprint}"


def _render(fingerprint: str, record: Record) -> Certificate:
    return Certificate(record.name, record.type, record.certificate, fingerprint)
