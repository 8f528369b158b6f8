"""Untrusted images, whose author controls every file, link and device node."""

import gzip
import os
import tarfile
import time
from pathlib import Path

import pytest

from scripts.lib.busybox import assemble, find_busybox, split
from tests.harness.attacks.forged_images import METADATA, launch, member, peak_rss, tarball
from tests.harness.attacks.guest import Outside
from tests.harness.daemons import ApiError, Daemon, within

pytestmark = pytest.mark.slow


def test_split_rootfs_is_not_unpacked_through_metadata_symlink(
    server: Daemon, outside: Outside, tmp_path: Path
) -> None:
    metadata = tarball(
        [
            member("metadata.yaml", content=METADATA),
            member("rootfs", kind=tarfile.DIRTYPE),
            member("rootfs/way", link=str(outside.path)),
        ]
    )
    with pytest.raises(ApiError, match="rootfs in metadata file .* is not an empty directory"):
        launch(server, tmp_path, "halves", metadata, tarball([member("way/evil", content=b"x")]))
    assert outside.is_untouched()
    assert server.request("GET", "/1.0/containers/halves")[0] == 404


@pytest.mark.release
def test_split_image_with_empty_rootfs_in_metadata_is_accepted(server: Daemon, tmp_path: Path) -> None:
    metadata = tarball([member("metadata.yaml", content=METADATA), member("rootfs", kind=tarfile.DIRTYPE)])
    launch(server, tmp_path, "honest", metadata, split(assemble(find_busybox()))[1])
    server.put("/1.0/containers/honest/state", {"action": "start"})
    server.lxc("delete", "--force", "honest")


def test_metadata_replaced_by_fifo_is_not_opened(server: Daemon, tmp_path: Path) -> None:
    """The first metadata.yaml in a tarball describes the image, but the last one ends up in the volume."""
    image = tarball(
        [
            member("metadata.yaml", content=METADATA),
            member("rootfs", kind=tarfile.DIRTYPE),
            member("metadata.yaml", kind=tarfile.FIFOTYPE),
        ]
    )
    launch(server, tmp_path, "pipe", image)
    volume = server.directory / "storage-pools/default/containers/pipe"
    # A non-blocking open of a FIFO for writing reveals whether it has a reader.
    assert (volume / "metadata.yaml").is_fifo()
    with pytest.raises(ApiError, match="Not a regular file"):
        server.get("/1.0/containers/pipe/metadata")
    with pytest.raises(OSError, match="No such device"):
        os.close(os.open(volume / "metadata.yaml", os.O_WRONLY | os.O_NONBLOCK))
    server.lxc("delete", "pipe")


def launch_with_template(server: Daemon, folder: Path, name: str, template: bytes) -> None:
    """Create a runnable container with a template that is rendered at start."""
    about = METADATA + b"templates: {/etc/issue: {when: [start], template: evil}}\n"
    metadata = tarball([member("metadata.yaml", content=about), member("templates/evil", content=template)])
    launch(server, folder, name, metadata, split(assemble(find_busybox()))[1])


@pytest.mark.release
def test_template_with_slow_regex_input_does_not_block_daemon(server: Daemon, tmp_path: Path) -> None:
    """Regular expression matching holds the GIL."""
    launch_with_template(server, tmp_path, "tedious", b'{{ "x"|stringformat:"%s%%s" }}' % (b"v" * 50_000))
    server.request("PUT", "/1.0/containers/tedious/state", {"action": "start"})
    time.sleep(0.2)
    server.request("GET", "/1.0", timeout=5)
    within(10, "the container is running", lambda: server.get("/1.0/containers/tedious")["status"] == "Running")
    server.lxc("delete", "--force", "tedious")


@pytest.mark.release
def test_template_filter_arguments_count_toward_step_limit(server: Daemon, tmp_path: Path) -> None:
    loops = b'{% for a in "x"|ljust:250 %}{% for b in "x"|ljust:250 %}{{ 1|default:long }}{% endfor %}{% endfor %}'
    launch_with_template(server, tmp_path, "endless", b'{% set long="' + b"s" * 500_000 + b'" %}' + loops)
    with pytest.raises(ApiError, match="rendering takes more than 100000 steps"):
        server.put("/1.0/containers/endless/state", {"action": "start"})
    server.lxc("delete", "endless")


@pytest.mark.parametrize("way", ["list", "loop"])
def test_template_memory_use_is_limited(server: Daemon, tmp_path: Path, way: str) -> None:
    """A character takes eighty times as much memory in a list as in a string."""
    pieces = {
        "list": "".join(f"{{% set a{number} = x|make_list %}}" for number in range(16)),
        "loop": "{% for a in x %}" * 16 + "{% endfor %}" * 16,
    }
    launch_with_template(server, tmp_path, way, f'{{% set x = "{"я" * 500_000}" %}}{pieces[way]}'.encode())
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    (process / "clear_refs").write_text("5")  # Reset the peak RSS.
    before = peak_rss(process)
    with pytest.raises(ApiError, match="rendering takes more than 100000 steps"):
        server.put(f"/1.0/containers/{way}/state", {"action": "start"})
    assert peak_rss(process) - before < 200 << 10
    server.lxc("delete", way)


@pytest.mark.release
def test_container_in_reboot_loop_can_be_stopped(server: Daemon, tmp_path: Path) -> None:
    """With slow templates the container is rarely running, so a stop could fail with "already stopped"."""
    loops = b'{% for a in "x"|ljust:300 %}{% for b in "x"|ljust:300 %}{% endfor %}{% endfor %}'
    launch_with_template(server, tmp_path, "again", loops)
    init = b"#!/bin/sh\nsleep 0.3\nexec reboot -n -f\n"
    server.call("POST", "/1.0/containers/again/files?path=/sbin/init", init, {"X-LXD-mode": "0755"})
    server.put("/1.0/containers/again/state", {"action": "start"})
    time.sleep(1)
    server.put("/1.0/containers/again/state", {"action": "stop", "force": True})
    server.delete("/1.0/containers/again")


@pytest.mark.release
def test_number_of_templates_is_limited(server: Daemon, tmp_path: Path) -> None:
    """Containers start in sequence after a reboot, and ten thousand slow templates would take hours."""
    names = "".join(f"  /t{number}: {{when: [start], template: t}}\n" for number in range(2000))
    entries = [
        member("metadata.yaml", content=METADATA + b"templates:\n" + names.encode()),
        member("rootfs", kind=tarfile.DIRTYPE),
        member("templates", kind=tarfile.DIRTYPE),
        member("templates/t"),
    ]
    launch(server, tmp_path, "busy", tarball(entries))
    with pytest.raises(ApiError, match="has 2000 templates to render"):
        server.put("/1.0/containers/busy/state", {"action": "start"})
    server.lxc("delete", "busy")


@pytest.mark.release
def test_huge_tar_file_name_does_not_exhaust_memory(server: Daemon) -> None:
    """tar keeps a name in memory, and gigabytes of one character compress to almost nothing."""
    name = tarfile.TarInfo("././@LongLink")
    name.type, name.size = tarfile.GNUTYPE_LONGNAME, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * 3 // 4
    image = name.tobuf(tarfile.GNU_FORMAT) + b"x" * 20480
    with pytest.raises(ApiError, match="memory exhausted"):
        server.call("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})


@pytest.mark.release
def test_tar_warnings_do_not_exhaust_memory(server: Daemon, tmp_path: Path) -> None:
    """tar prints every unknown PAX keyword to stderr."""
    entry, _ = member("rootfs", kind=tarfile.DIRTYPE)
    entry.pax_headers = {"x" * (1 << 20): "y"}
    first = tarball([member("metadata.yaml", content=METADATA)])[:1024]
    image = gzip.compress(first) + gzip.compress(entry.tobuf()) * 150 + gzip.compress(bytes(10240))
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    (process / "clear_refs").write_text("5")
    before = peak_rss(process)
    launch(server, tmp_path, "talkative", image)
    assert peak_rss(process) - before < 100 << 10
    server.lxc("delete", "talkative")


def test_rootfs_symlink_is_not_followed(server: Daemon, tmp_path: Path) -> None:
    """A hung file system at the target would block the daemon. This target produces an error instead."""
    image = tarball([member("metadata.yaml", content=METADATA), member("rootfs", link="/" + "x" * 300)])
    with pytest.raises(ApiError, match="Image is missing a rootfs"):
        launch(server, tmp_path, "astray", image)


def test_checkpoint_in_image_is_discarded(server: Daemon, tmp_path: Path) -> None:
    """A failed snapshot restore could put the planted checkpoint in place of a real one, and CRIU runs as root."""
    metadata = tarball([member("metadata.yaml", content=METADATA), member("state/inventory.img", content=b"planted")])
    launch(server, tmp_path, "stored", metadata, split(assemble(find_busybox()))[1])
    try:
        assert not (server.directory / "containers/stored/state").exists()
    finally:
        server.lxc("delete", "stored")
