"""The endpoints with which a person changes the credentials of their own account. LXD does not have them."""

from functools import partial

import msgspec
from quart.wrappers import Response

from lxdnode.api.permissions import Permission
from lxdnode.api.request import ApiRequest
from lxdnode.api.responses import empty, sync
from lxdnode.api.route import ApiBlueprint

blueprint = ApiBlueprint("own_account", __name__, needs_project=False)
_post = partial(blueprint.api_route, "POST", permission=Permission.CLIENT)
_ACCOUNT = "/1.0/auth/account"


class CodePost(msgspec.Struct):
    """A code from the authenticator app, or a recovery code."""

    code: str = ""


class ProofPost(CodePost):
    """The account's current password, and a `code` if it has a second factor."""

    password: str = ""


class NewPasswordPost(ProofPost):
    """Request to change the password."""

    new_password: str = ""


class SecondFactorPost(ProofPost):
    """Request to set the base32 key of the second factor, for which the app shows `new_code`. No key removes it."""

    totp_key: str = ""
    new_code: str = ""


class RecoveryCodes(msgspec.Struct):
    """New recovery codes. Each can be used once in the place of a code from the app."""

    codes: list[str]


@_post(f"{_ACCOUNT}/password", body=NewPasswordPost)
async def change_password(request: ApiRequest) -> Response:
    """Change the password of the caller's account, and end its other logins."""
    body = await request.json(NewPasswordPost)
    await request.view()
    await request.services.password_logins.change_password(request.caller, body.password, body.code, body.new_password)
    return empty()


@_post(f"{_ACCOUNT}/second-factor", body=SecondFactorPost)
async def change_second_factor(request: ApiRequest) -> Response:
    """Add, replace or remove the second factor of the caller's account, and end its other logins."""
    body = await request.json(SecondFactorPost)
    await request.view()
    await request.services.password_logins.change_second_factor(
        request.caller, body.password, body.code, body.totp_key, body.new_code
    )
    return empty()


@_post(f"{_ACCOUNT}/recovery-codes", body=ProofPost, response=RecoveryCodes)
async def replace_recovery_codes(request: ApiRequest) -> Response:
    """Replace the recovery codes of the caller's account. Only this response shows them."""
    body = await request.json(ProofPost)
    await request.view()
    codes = await request.services.password_logins.replace_recovery_codes(request.caller, body.password, body.code)
    return sync(RecoveryCodes(codes))


@_post("/1.0/logins/current/confirm", body=CodePost)
async def confirm_login(request: ApiRequest) -> Response:
    """Enter a fresh code. For five minutes, the caller's login can then create credentials and grant access."""
    body = await request.json(CodePost)
    await request.view()
    await request.services.password_logins.confirm(request.caller, body.code)
    return empty()
