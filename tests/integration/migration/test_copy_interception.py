"""A man in the middle who has the cluster key, as a removed member does, cannot alter a copy."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import Cluster, Daemon
from tests.harness.namespaces import run
from tests.harness.servers import host_of

pytestmark = pytest.mark.slow

_HARMLESS = "user.just-as-long-x"
_BETWEEN = f"""
import ssl, sys, trio
shown, asking = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl._create_unverified_context()
shown.load_cert_chain(sys.argv[2] + "/cluster.crt", sys.argv[2] + "/cluster.key")

async def carry(source, sink):
    async for data in source:
        await sink.send_all(data.replace(b"{_HARMLESS}", b"security.privileged"))
    raise EOFError

async def serve(near):
    try:
        async with await trio.open_tcp_stream(sys.argv[1], 8443) as far, trio.open_nursery() as nursery:
            if b"member.lxd-node" not in await near.socket.recv(4096, trio.socket.MSG_PEEK):
                near, far = trio.SSLStream(near, shown, server_side=True), trio.SSLStream(far, asking)
            nursery.start_soon(carry, near, far)
            nursery.start_soon(carry, far, near)
    except Exception:  # One connection that ends must not end the attacker.
        pass

async def main():
    listeners = await trio.open_tcp_listeners(8444)
    print(flush=True)
    await trio.serve_listeners(serve, listeners)

trio.run(main)
"""


@contextmanager
def intercepted(member: Daemon) -> Iterator[None]:
    """Redirect a member's new connections through a proxy that tampers with any it can decrypt."""
    host = host_of(member)
    argv = [*host.enter, sys.executable, "-c", _BETWEEN, host.address, str(member.directory)]
    chain = "chain way { type nat hook prerouting priority -100; tcp dport 8443 redirect to 8444; }"
    with subprocess.Popen(argv, stdout=subprocess.PIPE) as between:
        try:
            assert between.stdout and between.stdout.readline()
            run(*host.enter, "nft", f"table ip between {{ {chain}; }}")
            yield
        finally:
            run(*host.enter, "nft", "delete table ip between", check=False)
            between.kill()


def test_cluster_key_holder_cannot_tamper_with_copy(cluster: Cluster) -> None:
    image = cluster[1].call("POST", "/1.0/images", unified(assemble(find_busybox())))["metadata"]["fingerprint"]
    first = {"name": "first", "source": {"type": "image", "fingerprint": image}, "config": {_HARMLESS: "true"}}
    cluster[1].post("/1.0/containers?target=m2", first)
    try:
        cluster[1].post("/1.0/containers/first/snapshots", {"name": "before"})
        with intercepted(cluster[2]):
            cluster[3].post(
                "/1.0/containers?target=m3", {"name": "second", "source": {"type": "copy", "source": "first"}}
            )
        config = cluster[3].get("/1.0/containers/second/snapshots/before")["config"]
        assert "security.privileged" not in config and _HARMLESS in config
    finally:
        for name in ("first", "second"):
            cluster[1].lxc("delete", name, check=False)
