"""Key pairs are saved atomically and durably."""

import os
import stat
from pathlib import Path

import pytest
from cryptography import x509

from lxdnode.node.tls import keypair


def test_save_syncs_directory_before_and_after_renames(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real, synced = os.fsync, list[list[str]]()

    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            synced.append(sorted(os.listdir(descriptor)))
        real(descriptor)

    monkeypatch.setattr(os, "fsync", fsync)
    keypair.save(tmp_path, "server", pair := keypair.generate())
    assert synced == [
        ["server.crt.new", "server.key.new", "server.new"],
        ["server.crt", "server.key", "server.new"],
    ]
    assert keypair.load(tmp_path, "server") == pair


@pytest.mark.parametrize("renames", [0, 1, 2])
def test_interrupted_save_leaves_old_or_new_pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, renames: int) -> None:
    old, new = keypair.load_or_generate(tmp_path, "server"), keypair.generate()
    real, left = Path.rename, iter(range(renames))

    def rename(path: Path, target: Path) -> Path:
        if next(left, None) is None:
            raise SystemExit
        return real(path, target)

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Path, "rename", rename)
        keypair.save(tmp_path, "server", new)
    assert keypair.load(tmp_path, "server") == (new if renames else old)


def test_text_around_pem_certificate_is_ignored() -> None:
    created, other = keypair.generate(), keypair.generate()
    chain = f"Certificate:\n    Data: -----\n{created.certificate}\nsubject=issuer\r\n{other.certificate}\n"
    assert keypair.check(chain, created.key).fingerprint == created.fingerprint


def test_generated_certificate_names_the_loopback_addresses() -> None:
    certificate = x509.load_pem_x509_certificate(keypair.generate().certificate.encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert list(map(str, names.get_values_for_type(x509.IPAddress))) == ["127.0.0.1", "::1"]
