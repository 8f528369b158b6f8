"""liblxc takes the volume of a container for a directory of its own, and whoever gives an image, a backup or a stream
chooses what lies there beside the root file system."""

import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.busybox import assemble, find_busybox, split
from tests.escape.conftest import Guest, Outside
from tests.escape.test_images import METADATA, launch, member, tarball
from tests.harness.daemons import Daemon

pytestmark = pytest.mark.slow


@pytest.fixture
def given(server: Daemon) -> Iterator[Guest]:
    yield Guest(server, "given")
    server.lxc("delete", "--force", "given", check=False)


def make(guest: Guest, folder: Path, planted: tuple[tarfile.TarInfo, bytes]) -> None:
    """Makes it of an image that has one more file beside its metadata."""
    metadata = tarball([member("metadata.yaml", content=METADATA), planted])
    launch(guest.server, folder, guest.name, metadata, split(assemble(find_busybox()))[1])


def test_an_image_brings_no_configuration_of_lxc(given: Guest, outside: Outside, tmp_path: Path) -> None:
    """Its hook ran as root of the host."""
    make(given, tmp_path, member("config", content=f"lxc.hook.pre-start = sh -c 'id > {outside.path}/evil'\n".encode()))
    given.power("start")
    assert given.run("true") == (0, "")
    assert outside.is_untouched()


def test_lxc_opens_no_link_that_an_image_brings(given: Guest, outside: Outside, tmp_path: Path) -> None:
    """It opened what that led to for writing, and took it for the mark of a container that is half made."""
    make(given, tmp_path, member("partial", link=str(outside.path / "secret")))
    given.power("start")
    assert outside.is_untouched()
