"""Order a certificate with the external ACME client `lego`.

lego works in a temporary directory and keeps no files, because another member may place the next order.
"""

import os
import re
import shutil
import tempfile
from urllib.parse import urlsplit

import trio

from lxdnode.drivers import command
from lxdnode.drivers.errors import DriverError
from lxdnode.node.errors import Invalid
from lxdnode.node.http.proxies import Proxies
from lxdnode.node.settings.acme import AcmeSettings
from lxdnode.node.tls.keypair import KeyPair

TIMEOUT = 3600.0
"""Seconds that a certificate order may take. Some DNS providers need most of that time to publish a record."""
MISSING = "ACME needs the program lego, which is not installed"
INSTALL = "Run on every member: apt install lego"
_LOG_PREFIX = re.compile(r"\d{4}/\d\d/\d\d \d\d:\d\d:\d\d ")
_MIN_SECRET_LENGTH = 8


def is_installed() -> bool:
    """Return whether this host has lego."""
    return shutil.which("lego") is not None


def require() -> None:
    """Raise Invalid if this host lacks lego."""
    if not is_installed():
        raise Invalid(f"{MISSING}. {INSTALL}")


async def order(settings: AcmeSettings, account_key: str, proxies: Proxies) -> KeyPair:
    """Register the account if it is new, and return a certificate chain with a new key.

    The caller must answer HTTP-01 challenges meanwhile.

    Args:
        account_key: An EC private key in PEM format (SEC 1).

    Raises:
        Invalid: lego is not installed.
        DriverError: The order has failed. The message has no credentials.
    """
    require()
    proxy_variables = {"HTTP_PROXY": proxies.http, "HTTPS_PROXY": proxies.https, "NO_PROXY": proxies.ignored}
    with tempfile.TemporaryDirectory() as name:
        directory = trio.Path(name)
        server = urlsplit(settings.ca_url).netloc.replace(":", "_")
        keys = directory / "accounts" / server / settings.email / "keys"
        await keys.mkdir(parents=True)
        await (keys / f"{settings.email}.key").write_text(account_key)
        environment = {**os.environ, **proxy_variables, **settings.environment}
        try:
            await command.run("lego", *_options(settings, name), "run", env=environment, timeout=TIMEOUT, name="lego")
        except DriverError as error:
            raise DriverError(_reason(str(error), settings)) from None
        certificate = await (directory / "certificates" / f"{settings.domain}.crt").read_text()
        return KeyPair(certificate, await (directory / "certificates" / f"{settings.domain}.key").read_text())


def _options(settings: AcmeSettings, directory: str) -> list[str]:
    account = [f"--path={directory}", f"--server={settings.ca_url}", f"--email={settings.email}", "--accept-tos"]
    if settings.provider:
        challenge = [f"--dns={settings.provider}", *(f"--dns.resolvers={server}" for server in settings.resolvers)]
    else:
        challenge = ["--http", f"--http.webroot={directory}"]  # Nothing reads it. It keeps lego from listening.
    return [*account, f"--domains={settings.domain}", *challenge]


def _reason(output: str, settings: AcmeSettings) -> str:
    """Return the last entry of lego's log. Some providers quote URLs that contain their credentials."""
    for name, value in settings.environment.items():
        if len(value) >= _MIN_SECRET_LENGTH:
            output = output.replace(value, f"${name}")
    return " ".join(_LOG_PREFIX.split(output)[-1].split())
