"""The diagnostic checks for a full database disk and for orphaned image files."""

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from lxdnode.node.diagnostics.resource_checks import check_disk_space, check_orphaned_images
from lxdnode.node.images.images import _INTENTS, ImageIntent, Images
from tests.harness.inprocess_api import single_member


@pytest.mark.parametrize("is_full", [False, True])
async def test_full_database_disk_is_reported_whatever_the_fill_level(tmp_path: Path, is_full: bool) -> None:
    context = MagicMock(directory=tmp_path)
    context.daemon.node.log.status().disk_full = is_full
    assert ("Database disk is full" in [finding.type for finding in await check_disk_space(context)]) == is_full


async def test_image_file_without_record_is_reported_unless_it_is_being_stored(tmp_path: Path) -> None:
    async with single_member(tmp_path) as site:
        images = Images(site.node)
        context = MagicMock()
        context.require_daemon().images = images
        assert await check_orphaned_images(context) == []
        images.directory.mkdir(exist_ok=True)
        for name in ("lost", "new", "new.rootfs", ".incoming"):
            (images.directory / name).touch()
        await site.node.local_state.put(_INTENTS, "new", ImageIntent())
        [finding] = await check_orphaned_images(context)
        assert finding.subject == str(images.directory / "lost")
