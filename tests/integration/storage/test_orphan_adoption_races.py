"""Adopting and deleting orphaned volumes concurrently with other operations."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.harness.daemons import ApiError, Cluster, Daemon, within
from tests.harness.programs import faults, patched_daemon
from tests.harness.servers import POOL, PREFIX

pytestmark = pytest.mark.release

_VOLUMES = "/1.0/storage-pools/default/volumes/custom"


@pytest.fixture(scope="module")
def slowed(directory: Path) -> Iterator[Daemon]:
    """A server that can be paused after it deletes or renames a volume."""
    created = Cluster(directory / "u", 1, PREFIX + "u")
    created[1].program = patched_daemon(faults.hold_after_name_is_free)
    try:
        created.start()[1].post("/1.0/storage-pools", POOL)
        yield created[1]
    finally:
        created.stop()


@contextmanager
def _paused_request(server: Daemon, volume: str, path: str, body: object) -> Iterator[None]:
    """Send a request and keep it paused during the block, after it deleted or renamed the volume on disk."""
    flag = Path(f"{server.directory}.{volume}")
    flag.touch()
    with ThreadPoolExecutor() as threads:
        response = threads.submit(server.post, path, body)
        try:
            within(10, "the request is paused", lambda: f"done with {volume}" in server.output())
            yield
        finally:
            flag.unlink()
        response.result()


def test_volume_being_renamed_is_not_adopted(slowed: Daemon) -> None:
    slowed.post(_VOLUMES, {"name": "before"})
    renaming = _paused_request(slowed, "default_before", f"{_VOLUMES}/before", {"name": "after"})
    with renaming, pytest.raises(ApiError, match="try again"):
        slowed.post("/internal/unknown/adopt", {"names": ["default/custom/default_after"]})
    assert slowed.get(f"{_VOLUMES}/after") and f"{_VOLUMES}/before" not in slowed.get(_VOLUMES)


def test_concurrent_forget_does_not_delete_adopted_volume(slowed: Daemon) -> None:
    pool, names = slowed.directory / "storage-pools", ["default/custom/default_large", "default/custom/default_wanted"]
    for name in names:
        (pool / name).mkdir(parents=True)
    with (
        ThreadPoolExecutor() as threads,
        _paused_request(slowed, "default_large", "/internal/unknown/forget", {"names": names}),
    ):
        adopted = threads.submit(slowed.post, "/internal/unknown/adopt", {"names": names[1:]})
        wait([adopted], 1)
    assert bool(adopted.result()) == (pool / names[1]).exists()
