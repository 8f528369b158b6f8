"""The repair of devices' nftables tables runs beside their removal."""

from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from lxdnode.drivers.devices import nftables


def test_table_is_not_restored_while_it_is_being_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state_file = tmp_path / "table.web"
    state_file.write_text("inet web\nchain forward {}\n")
    scripts: list[str] = []
    restores: list[Future[bool]] = []

    def run(script: str) -> None:
        scripts.append(script)
        if len(scripts) == 1:  # The kernel reports the deletion before the state file is gone.
            restores.append(pool.submit(nftables.restore, state_file))
            wait(restores, timeout=0.2)

    monkeypatch.setattr(nftables, "_run", run)
    with ThreadPoolExecutor() as pool:
        nftables.remove(state_file)
    assert scripts == ["table inet web\ndelete table inet web\n"]
    assert not restores[0].result()


def test_table_that_was_added_after_the_listing_is_not_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state_file = tmp_path / "table.web"
    state_file.write_text("inet web\nchain forward {}\n")
    scripts: list[str] = []
    monkeypatch.setattr(nftables, "_run", scripts.append)
    assert not nftables.restore(state_file)
    assert scripts == ["list table inet web\n"]
