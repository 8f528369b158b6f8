"""liblxc treats a container's volume as its own directory, but images, backups and streams control its files."""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, split
from tests.harness.attacks.forged_images import METADATA, launch, member, tarball
from tests.harness.attacks.guest import Guest, Outside
from tests.harness.daemons import Daemon

pytestmark = pytest.mark.slow


@pytest.fixture
def given(server: Daemon) -> Iterator[Guest]:
    yield Guest(server, "given")
    server.lxc("delete", "--force", "given", check=False)


def make(guest: Guest, folder: Path, planted: tuple[tarfile.TarInfo, bytes]) -> None:
    """Create the container from an image with one extra file next to its metadata."""
    metadata = tarball([member("metadata.yaml", content=METADATA), planted])
    launch(guest.server, folder, guest.name, metadata, split(assemble(find_busybox()))[1])


def test_lxc_config_file_in_image_is_ignored(given: Guest, outside: Outside, tmp_path: Path) -> None:
    """Regression: a hook in that file ran as host root."""
    make(given, tmp_path, member("config", content=f"lxc.hook.pre-start = sh -c 'id > {outside.path}/evil'\n".encode()))
    given.power("start")
    assert given.run("true") == (0, "")
    assert outside.is_untouched()


def test_liblxc_does_not_follow_partial_symlink_in_image(given: Guest, outside: Outside, tmp_path: Path) -> None:
    """liblxc would open the target for writing and treat it as the marker of an incomplete container."""
    make(given, tmp_path, member("partial", link=str(outside.path / "secret")))
    given.power("start")
    assert outside.is_untouched()
