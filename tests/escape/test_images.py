"""Whoever gives an image chooses every file, link and device node in it."""

import gzip
import io
import os
import tarfile
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from scripts.busybox import assemble, find_busybox, split
from tests.escape.conftest import Outside
from tests.harness.daemons import ApiError, Daemon, within

pytestmark = pytest.mark.slow

METADATA = b"architecture: x86_64\ncreation_date: 1\n"


def member(
    name: str, *, content: bytes = b"", link: str = "", kind: bytes = tarfile.REGTYPE
) -> tuple[tarfile.TarInfo, bytes]:
    """An entry of a tarball."""
    entry = tarfile.TarInfo(name)
    entry.size, entry.mode, entry.linkname = len(content), 0o755, link
    entry.type = tarfile.SYMTYPE if link else kind
    return entry, content


def tarball(entries: Iterable[tuple[tarfile.TarInfo, bytes]]) -> bytes:
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for entry, content in entries:
            archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def launch(server: Daemon, folder: Path, name: str, *halves: bytes) -> None:
    """Imports an image of these files and makes a container of it."""
    for number, half in enumerate(halves):
        (folder / str(number)).write_bytes(half)
    server.lxc("image", "import", *(str(folder / str(number)) for number in range(len(halves))), "--alias", name)
    try:
        server.post("/1.0/containers", {"name": name, "source": {"type": "image", "alias": name}})
    finally:
        server.lxc("image", "delete", name)


def test_the_root_half_is_not_written_through_a_link_of_the_other_half(
    server: Daemon, outside: Outside, tmp_path: Path
) -> None:
    metadata = tarball(
        [
            member("metadata.yaml", content=METADATA),
            member("rootfs", kind=tarfile.DIRTYPE),
            member("rootfs/way", link=str(outside.path)),
        ]
    )
    with pytest.raises(ApiError, match="has a rootfs that is no empty directory"):
        launch(server, tmp_path, "halves", metadata, tarball([member("way/evil", content=b"x")]))
    assert outside.is_untouched()
    assert server.request("GET", "/1.0/containers/halves")[0] == 404


def test_a_split_image_whose_metadata_half_has_an_empty_root_is_fine(server: Daemon, tmp_path: Path) -> None:
    metadata = tarball([member("metadata.yaml", content=METADATA), member("rootfs", kind=tarfile.DIRTYPE)])
    launch(server, tmp_path, "honest", metadata, split(assemble(find_busybox()))[1])
    server.put("/1.0/containers/honest/state", {"action": "start"})
    server.lxc("delete", "--force", "honest")


def test_a_metadata_that_becomes_something_else_is_not_opened(server: Daemon, tmp_path: Path) -> None:
    """The first metadata.yaml of a tarball describes the image, the last one lies in the volume."""
    image = tarball(
        [
            member("metadata.yaml", content=METADATA),
            member("rootfs", kind=tarfile.DIRTYPE),
            member("metadata.yaml", kind=tarfile.FIFOTYPE),
        ]
    )
    launch(server, tmp_path, "pipe", image)
    volume = server.directory / "storage-pools/default/containers/pipe"
    # Whoever opens a pipe for writing without waiting learns whether somebody has it open for reading.
    assert (volume / "metadata.yaml").is_fifo()
    with pytest.raises(ApiError, match="Not a regular file"):
        server.get("/1.0/containers/pipe/metadata")
    with pytest.raises(OSError, match="No such device"):
        os.close(os.open(volume / "metadata.yaml", os.O_WRONLY | os.O_NONBLOCK))
    server.lxc("delete", "pipe")


def launch_with_template(server: Daemon, folder: Path, name: str, template: bytes) -> None:
    """A container that could run, but for what is rendered at its start."""
    about = METADATA + b"templates: {/etc/issue: {when: [start], template: evil}}\n"
    metadata = tarball([member("metadata.yaml", content=about), member("templates/evil", content=template)])
    launch(server, folder, name, metadata, split(assemble(find_busybox()))[1])


def test_a_template_that_is_long_to_match_holds_nobody_up(server: Daemon, tmp_path: Path) -> None:
    """No other thread of the daemon runs while a pattern is matched."""
    launch_with_template(server, tmp_path, "tedious", b'{{ "x"|stringformat:"%s%%s" }}' % (b"v" * 50_000))
    server.request("PUT", "/1.0/containers/tedious/state", {"action": "start"})
    time.sleep(0.2)
    server.request("GET", "/1.0", timeout=5)
    within(10, "it runs", lambda: server.get("/1.0/containers/tedious")["status"] == "Running")
    server.lxc("delete", "--force", "tedious")


def test_a_template_that_works_on_long_texts_again_and_again_ends(server: Daemon, tmp_path: Path) -> None:
    """What stands behind the colon of a filter is work as well."""
    loops = b'{% for a in "x"|ljust:250 %}{% for b in "x"|ljust:250 %}{{ 1|pluralize:long }}{% endfor %}{% endfor %}'
    launch_with_template(server, tmp_path, "endless", b'{% set long="' + b"s" * 500_000 + b'" %}' + loops)
    with pytest.raises(ApiError, match="it takes more than 100000 steps"):
        server.put("/1.0/containers/endless/state", {"action": "start"})
    server.lxc("delete", "endless")


@pytest.mark.parametrize("way", ["list", "loop"])
def test_a_template_takes_no_memory_that_others_need(server: Daemon, tmp_path: Path, way: str) -> None:
    """A character in a list takes eighty times as much as in a text: fifty long lists, and the host had no memory."""
    pieces = {
        "list": "".join(f"{{% set a{number} = x|make_list %}}" for number in range(16)),
        "loop": "{% for a in x %}" * 16 + "{% endfor %}" * 16,
    }
    launch_with_template(server, tmp_path, way, f'{{% set x = "{"я" * 500_000}" %}}{pieces[way]}'.encode())
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    (process / "clear_refs").write_text("5")  # The most that it has had counts from now on.
    before = peak(process)
    with pytest.raises(ApiError, match="it takes more than 100000 steps"):
        server.put(f"/1.0/containers/{way}/state", {"action": "start"})
    assert peak(process) - before < 200 << 10
    server.lxc("delete", way)


def peak(process: Path) -> int:
    """The most memory that a process had, in KiB."""
    (line,) = (line for line in (process / "status").read_text().splitlines() if line.startswith("VmHWM:"))
    return int(line.split()[1])


def test_a_container_that_reboots_at_once_can_be_stopped(server: Daemon, tmp_path: Path) -> None:
    """With templates that take their time it hardly ever runs: whoever stopped it heard that it was stopped already."""
    loops = b'{% for a in "x"|ljust:300 %}{% for b in "x"|ljust:300 %}{% endfor %}{% endfor %}'
    launch_with_template(server, tmp_path, "again", loops)
    init = b"#!/bin/sh\nsleep 0.3\nexec reboot -n -f\n"
    server.ask("POST", "/1.0/containers/again/files?path=/sbin/init", init, {"X-LXD-mode": "0755"})
    server.put("/1.0/containers/again/state", {"action": "start"})
    time.sleep(1)
    server.put("/1.0/containers/again/state", {"action": "stop", "force": True})
    server.delete("/1.0/containers/again")


def test_templates_keep_no_other_container_from_starting(server: Daemon, tmp_path: Path) -> None:
    """After a reboot they wait for each other. A metadata.yaml has room for ten thousand, each with a loop of its own:
    an hour or two at each start."""
    names = "".join(f"  /t{number}: {{when: [start], template: t}}\n" for number in range(2000))
    entries = [
        member("metadata.yaml", content=METADATA + b"templates:\n" + names.encode()),
        member("rootfs", kind=tarfile.DIRTYPE),
        member("templates", kind=tarfile.DIRTYPE),
        member("templates/t"),
    ]
    launch(server, tmp_path, "busy", tarball(entries))
    with pytest.raises(ApiError, match="2000 templates of the container are due"):
        server.put("/1.0/containers/busy/state", {"action": "start"})
    server.lxc("delete", "busy")


def test_a_name_as_long_as_the_memory_of_the_host_is_not_read(server: Daemon) -> None:
    """tar keeps a name in memory. Gigabytes of one letter are next to nothing when they are compressed."""
    name = tarfile.TarInfo("././@LongLink")
    name.type, name.size = tarfile.GNUTYPE_LONGNAME, os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * 3 // 4
    image = name.tobuf(tarfile.GNU_FORMAT) + b"x" * 20480
    with pytest.raises(ApiError, match="memory exhausted"):
        server.ask("POST", "/1.0/images", image, {"Content-Type": "application/octet-stream"})


def test_what_tar_says_about_an_image_takes_no_memory(server: Daemon, tmp_path: Path) -> None:
    """It repeats each keyword that it does not know."""
    entry, _ = member("rootfs", kind=tarfile.DIRTYPE)
    entry.pax_headers = {"x" * (1 << 20): "y"}
    first = tarball([member("metadata.yaml", content=METADATA)])[:1024]
    image = gzip.compress(first) + gzip.compress(entry.tobuf()) * 150 + gzip.compress(bytes(10240))
    assert server.process is not None
    process = Path(f"/proc/{server.process.pid}")
    (process / "clear_refs").write_text("5")
    before = peak(process)
    launch(server, tmp_path, "talkative", image)
    assert peak(process) - before < 100 << 10
    server.lxc("delete", "talkative")


def test_the_host_does_not_look_where_a_root_that_is_a_link_leads(server: Daemon, tmp_path: Path) -> None:
    """All of the daemon would wait for a file system there that does not answer. This one answers with an error."""
    image = tarball([member("metadata.yaml", content=METADATA), member("rootfs", link="/" + "x" * 300)])
    with pytest.raises(ApiError, match="Image is missing a rootfs"):
        launch(server, tmp_path, "astray", image)


def test_an_image_brings_no_state_of_processes(server: Daemon, tmp_path: Path) -> None:
    """A snapshot kept it. A restore of that which failed half-way put it in the place of the state that a stop had
    stored, and CRIU does as root what is written there."""
    metadata = tarball([member("metadata.yaml", content=METADATA), member("state/inventory.img", content=b"planted")])
    launch(server, tmp_path, "stored", metadata, split(assemble(find_busybox()))[1])
    try:
        assert not (server.directory / "containers/stored/state").exists()
    finally:
        server.lxc("delete", "stored")
