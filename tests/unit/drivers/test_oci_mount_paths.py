"""The mount points of an application are resolved as the container would, and its image cannot misplace them."""

from pathlib import Path

import pytest

from lxdnode.drivers.errors import InvalidSetting
from lxdnode.drivers.linux.files import Root
from lxdnode.drivers.oci import mount_paths

IMAGE = {
    "/etc/localtime": "/usr/share/zoneinfo/UTC",
    "/var/run": "../run",
    "/run/shm": "/dev/shm",
    "/up": "../../../outside",
    "/app": "srv/app",
    "/srv/app/covered": "/elsewhere",
    "/dev/covered": "/elsewhere",
    "/loop": "loop",
    "/top": "/srv/..",
    "/attr": "/proc/self/attr",
    "/tools": "dev/.lxd-node",
}


def links(table: dict[str, str]) -> mount_paths.ReadLink:
    return lambda path: table.get(path) or mount_paths.no_links(path)


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("plain//new/", "/plain/new"),
        ("/etc/localtime", "/usr/share/zoneinfo/UTC"),
        ("/var/run/db", "/run/db"),
        ("/var/run/shm/a", "/dev/shm/a"),
        ("/up/a", "/outside/a"),
        ("/dev/covered", "/dev/covered"),
    ],
)
def test_symlinks_are_resolved_within_the_image(path: str, expected: str) -> None:
    assert mount_paths.resolve_all(links(IMAGE), {path: mount_paths.no_links}) == {path: expected}


def test_a_mount_replaces_the_symlinks_below_it() -> None:
    mounts = {"/srv/app": links({"/current": "v2"}), "/app/covered": links({}), "/app/current/logs": links({})}
    assert mount_paths.resolve_all(links(IMAGE), mounts) == {
        "/srv/app": "/srv/app",
        "/app/covered": "/srv/app/covered",
        "/app/current/logs": "/srv/app/v2/logs",
    }


@pytest.mark.parametrize("path", ["/loop", "/top", "/top/proc", "/top/sys/fs", "/attr", "/tools/init", "/a" * 5000])
def test_dangerous_path_is_refused(path: str) -> None:
    with pytest.raises(InvalidSetting, match="Use another path"):
        mount_paths.resolve_all(links(IMAGE), {path: mount_paths.no_links})


def test_symlinks_of_the_host_are_not_read(tmp_path: Path) -> None:
    (tmp_path / "image").mkdir()
    (tmp_path / "image/out").symlink_to(tmp_path)
    (tmp_path / "host").symlink_to("/secret")
    with Root(tmp_path / "image", ()) as image:
        assert mount_paths.resolve_in(image, "/out/host") == f"{tmp_path}/host"


@pytest.mark.parametrize("target", ["/" + " " * 250 + "/" + " " * 250 + "/" + " " * 250, "/a\rb", "/\udcff"])
def test_symlink_cannot_damage_the_mount_entry(target: str) -> None:
    with pytest.raises(InvalidSetting, match="too long or unprintable"):
        mount_paths.resolve_all(links({"/data": target}), {"/data": mount_paths.no_links})
