"""Failed updates and file transfers cannot take memory beyond a project's limit."""

from collections.abc import Iterator

import pytest

from tests.harness.daemons import ApiError, Daemon, within
from tests.harness.projects import SHARED_IMAGES, create, findings, lxc, read_note, temporary_project, write_note
from tests.harness.sftp import Sftp, SftpError

pytestmark = [pytest.mark.slow, pytest.mark.lab, pytest.mark.cgroup("cpu", "memory")]
MIB = 1 << 20


@pytest.fixture(autouse=True)
def container(server: Daemon, fingerprint: str) -> Iterator[None]:
    """The running container `c`, which has all 32 MiB of project `p`, and a tmpfs at /mnt."""
    with temporary_project(server, "p", SHARED_IMAGES | {"limits.memory": "32MiB"}):
        lxc(server, "p", "profile set default limits.memory=32MiB limits.memory.swap=false")
        create(server, "p", "c", fingerprint)
        lxc(server, "p", "start c")
        lxc(server, "p", "exec c -- mount -t tmpfs -o size=256m tmpfs /mnt")
        yield


def allocated(server: Daemon) -> int:
    return int(server.get("/1.0/projects/p/state")["resources"]["memory"]["Usage"]) // MIB


def test_lowered_limit_is_released_only_once_it_is_in_effect(server: Daemon) -> None:
    lxc(server, "p", "profile set default limits.memory=30MiB")
    within(30, "the release", lambda: allocated(server) == 30)
    with pytest.raises(AssertionError, match="profile change still saved"):
        lxc(server, "p", "profile set default limits.memory=8MiB limits.cpu.allowance=1ms/9999ms")
    server.kill()
    server.start().wait_ready()
    with pytest.raises(ApiError, match="Reached maximum aggregate value"):
        create(server, "p", "second")
    assert "Lowered limit is not in effect" in findings(server)
    lxc(server, "p", "stop --force c")
    within(30, "the release", lambda: allocated(server) == 8)
    create(server, "p", "second")


def test_file_api_is_charged_for_files_in_memory(server: Daemon) -> None:
    write_note(server, "p", "c", "small", "/mnt/note")
    assert read_note(server, "p", "c", "/mnt/note") == "small"
    server.call("POST", "/1.0/instances/c/files?path=/on-disk&project=p", bytes(48 * MIB))
    with pytest.raises(ApiError, match="reached its limits.memory"):
        server.call("POST", "/1.0/instances/c/files?path=/mnt/large&project=p", bytes(33 * MIB))


def test_file_api_does_not_fill_the_holes_of_a_ramfs(server: Daemon) -> None:
    lxc(server, "p", "exec c -- mount -t ramfs ramfs /mnt")
    lxc(server, "p", "exec c -- truncate -s 64M /mnt/sparse")
    with pytest.raises(ApiError, match="Use lxd-node exec or SFTP"):
        server.get("/1.0/instances/c/files?path=/mnt/sparse&project=p")


def test_sftp_is_charged_for_files_in_memory(server: Daemon) -> None:
    def write_40_mib(directory: str) -> None:
        for number in range(320):
            session.write(f"{directory}/{number}", bytes(MIB // 8))

    with Sftp(server, "/1.0/instances/c/sftp?project=p") as session:
        write_40_mib("/root")
        with pytest.raises((SftpError, ConnectionError)):
            write_40_mib("/mnt")
