"""Debian's pebble as an ACME certificate authority, with DNS servers, on a host of its own."""

import json
import os
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from lxdnode.drivers.linux.netlink import network_namespace
from lxdnode.node.tls.keypair import generate, save
from tests.harness.daemons import Daemon, scaled_timeout, within
from tests.harness.namespaces import Host, run
from tests.harness.servers import host_of

ZONE = "example.test"
_NAME_SERVER = b"\x02ns\x07example\x04test\0".hex()
_PROVIDER = """#!/bin/sh
[ "$DNS_TOKEN" = correct-token ] || exit 1
[ "$1" = present ] || exit 0
echo "txt-record=${2%%.},$3" > "$0.pipe"
exec curl -sf --noproxy '*' -d "{\\"host\\": \\"$2\\", \\"value\\": \\"$3\\"}" http://%s:8055/set-txt
"""


class Pebble:
    """ACME CAs on `host`, for which every name in `ZONE` leads to the address `target`.

    Attributes:
        environment: The value of `acme.provider.environment`. The provider `exec` also needs DNS_TOKEN=correct-token.
    """

    def __init__(self, directory: Path, host: Host, target: str, processes: ExitStack) -> None:
        self.directory = directory
        self.host = host
        self._processes = processes
        self._port = 14000
        save(directory, "api", generate([host.address]))
        (directory / "provider").write_text(_PROVIDER % host.address)
        (directory / "provider").chmod(0o755)
        self.environment = f"LEGO_CA_CERTIFICATES={directory}/api.crt\nEXEC_PATH={directory}/provider\nNO_PROXY=*\n"
        self._start("pebble-challtestsrv", f"-defaultIPv4={target}", "-defaultIPv6=", "-https01=", "-tlsalpn01=")
        # lego asks the zone's name servers, for which pebble's DNS server has no records. This one starts when the
        # provider has written its record, so it serves only one order.
        os.mkfifo(directory / "provider.pipe")
        self._start(
            *("dnsmasq", "--no-daemon", f"--conf-file={directory}/provider.pipe", "--no-resolv", "--no-hosts"),
            f"--local=/{ZONE}/",
            f"--host-record=ns.{ZONE},{host.address}",
            f"--dns-rr={ZONE},2,{_NAME_SERVER}",
            f"--dns-rr={ZONE},6,{_NAME_SERVER * 2}{'00' * 20}",
        )
        within(60, "the DNS server", lambda: all(is_listening(host, port) for port in (8053, 8055)))

    def _start(self, *argv: str) -> None:
        with open(self.directory / "log", "ab") as log:
            process = subprocess.Popen([*self.host.enter, *argv], stdout=log, stderr=log)
        self._processes.enter_context(process)
        self._processes.callback(process.kill)

    def start_ca(self, lifetime: int = 90 * 86400) -> tuple[str, Path]:
        """Start a CA whose certificates last `lifetime` seconds. Return its URL and the file with its root."""
        self._port += 2
        config = {
            "listenAddress": f":{self._port}",
            "managementListenAddress": f":{self._port + 1}",
            "certificate": f"{self.directory}/api.crt",
            "privateKey": f"{self.directory}/api.key",
            "httpPort": 80,
            "certificateValidityPeriod": lifetime,
        }
        path = self.directory / f"{self._port}.json"
        path.write_text(json.dumps({"pebble": config}))
        predictable = ("PEBBLE_VA_NOSLEEP=1", "PEBBLE_WFE_NONCEREJECT=0", "PEBBLE_AUTHZREUSE=0")
        self._start("env", *predictable, "pebble", f"-config={path}", "-dnsserver=127.0.0.1:8053")
        within(60, "pebble", lambda: is_listening(self.host, self._port) and is_listening(self.host, self._port + 1))
        root = path.with_suffix(".crt")
        run(
            *self.host.enter,
            "curl",
            "-sfk",
            "--noproxy",
            "*",
            f"-o{root}",
            f"https://127.0.0.1:{self._port + 1}/roots/0",
        )
        return f"https://{self.host.address}:{self._port}/dir", root


@contextmanager
def running_pebble(directory: Path, host: Host, target: str) -> Iterator[Pebble]:
    """Run the DNS servers, and stop them and all CAs afterwards."""
    directory.mkdir()
    with ExitStack() as processes:
        yield Pebble(directory, host, target, processes)


def is_listening(host: Host, port: int) -> bool:
    with network_namespace(f"/run/netns/{host.namespace}"), socket.socket() as probe:
        return probe.connect_ex((host.address, port)) == 0


def presented(member: Daemon, name: str | None, root: Path | None = None) -> bytes:
    """Return the DER certificate that a member presents for a name. Raise OSError if `root` does not verify it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    if root:
        context.load_verify_locations(root)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    host = host_of(member)
    with network_namespace(f"/run/netns/{host.namespace}"):
        plain = socket.create_connection((host.address, 8443), scaled_timeout(60))
    with context.wrap_socket(plain, server_hostname=name) as stream:
        return stream.getpeercert(binary_form=True) or b""


def settings(pebble: Pebble, url: str, domain: str) -> dict[str, str]:
    """Return the server configuration that orders a certificate from the CA at `url`."""
    return {
        "acme.agree_tos": "true",
        "acme.ca_url": url,
        "acme.domain": domain,
        "acme.email": "ops@example.com",
        "acme.provider.environment": pebble.environment,
    }
