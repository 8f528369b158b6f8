"""Portability across architectures, Python versions and distributions."""

import platform
import shutil
import ssl
import subprocess
from pathlib import Path

import pytest
import trio

from lxdnode.drivers import syscalls
from lxdnode.node.http import client as http_client
from lxdnode.node.tls.keypair import save
from tests.harness.certificates import authority, issued

SCRIPTS = Path(__file__).parents[3] / "scripts"


def test_syscall_numbers_match_kernel_headers() -> None:
    names = ("bpf", "ioctl", "ioprio_set", "keyctl")
    source = "#include <sys/syscall.h>\n" + " ".join(f"SYS_{name}" for name in names)
    done = subprocess.run(["gcc", "-E", "-P", "-"], input=source, capture_output=True, text=True, check=True)
    assert [str(syscalls.number(name)) for name in names] == done.stdout.split()[-len(names) :], platform.machine()


def test_unknown_syscall_is_an_error() -> None:
    with pytest.raises(OSError, match="does not know the system call nonsense"):
        syscalls.number("nonsense")


async def test_https_trusts_a_system_ca_without_key_usage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.13 rejects such a CA by default."""
    signer = authority()
    (tmp_path / "ca.crt").write_text(signer.certificate)
    save(tmp_path, "server", issued(signer))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")

    async def answer() -> None:
        async with trio.SSLStream(await listener.accept(), context, server_side=True, https_compatible=True) as stream:
            await stream.receive_some()
            await stream.send_all(b"HTTP/1.1 204 No Content\r\n\r\n")

    async with listener, trio.open_nursery() as nursery:
        nursery.start_soon(answer)
        async with http_client.exchange(f"https://127.0.0.1:{listener.socket.getsockname()[1]}/") as response:
            assert response.status == 204


@pytest.mark.release
def test_venv_of_another_python_version_is_recreated(tmp_path: Path) -> None:
    """After a distribution upgrade, the venv's packages are in the directory of a Python that no longer exists."""
    shutil.copytree(SCRIPTS, tmp_path / "scripts")
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--without-pip", tmp_path / ".venv"], check=True)
    (old,) = (tmp_path / ".venv/lib").iterdir()
    old = old.rename(old.with_name("python3.9"))
    script = 'source scripts/lib/environment && create_venv && "$VENV/bin/pip" --version'
    subprocess.run(["bash", "-c", script], cwd=tmp_path, check=True)
    assert not old.exists()
