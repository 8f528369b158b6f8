"""Image and alias transaction functions: lookup, locations, deletion and expiry."""

import pytest

from lxdnode.node.errors import AlreadyExists, Invalid, NodeError, NotFound
from lxdnode.node.images import db as image_db
from lxdnode.node.images.auto_update import expired
from lxdnode.node.records.images import IMAGES, USES, Image, ImageUse
from lxdnode.node.store.tables import View
from tests.harness.fakes.db import FakeDatabase

ONE, TWO = "aa" * 32, "ab" * 32


class ImageDatabase(FakeDatabase):
    """A database with a private image on members 1 and 2 and a public image on member 1."""

    def __init__(self) -> None:
        super().__init__()
        self.transact(lambda draft: image_db.add(draft, "default", ONE, Image(size=1, architecture="x86_64"), 1))
        self.transact(lambda draft: image_db.add_placement(draft, ONE, 2))
        self.transact(
            lambda draft: image_db.add(draft, "default", TWO, Image(size=2, architecture="x86_64", public=True), 1)
        )


@pytest.fixture
def world() -> ImageDatabase:
    return ImageDatabase()


def test_image_is_found_by_fingerprint_prefix(world: ImageDatabase) -> None:
    assert image_db.find(world.view, "default", "aaa")[0] == ONE
    assert image_db.find(world.view, "default", TWO)[0] == TWO
    with pytest.raises(NodeError, match="More than one image matches"):
        image_db.find(world.view, "default", "a")
    for nobody in ("ff", "", "AA", "x" * 64, "a" * 65):
        with pytest.raises(NotFound):
            image_db.find(world.view, "default", nobody)
    assert image_db.find(world.view, "default", "a", public_only=True)[0] == TWO


def test_duplicate_image_is_rejected(world: ImageDatabase) -> None:
    with pytest.raises(AlreadyExists, match="Image with same fingerprint already exists"):
        world.transact(lambda draft: image_db.add(draft, "default", ONE, Image(size=1, architecture="x86_64"), 3))


def test_deleted_image_record_is_removed_with_last_copy(world: ImageDatabase) -> None:
    world.transact(lambda draft: image_db.create_alias(draft, "default", "a", ONE[:10], ""))
    world.transact(lambda draft: image_db.record_use(draft, "default", ONE))
    world.transact(lambda draft: image_db.mark_deleting(draft, "default", ONE))
    assert [one for one, _image in image_db.all_images(world.view, "default")] == [TWO]
    with pytest.raises(NotFound):
        image_db.find_alias(world.view, "default", "a")
    with pytest.raises(NotFound):
        image_db.find(world.view, "default", ONE)
    world.transact(lambda draft: image_db.remove_placement(draft, ONE, 1))
    assert world.view.get(IMAGES, ONE) is not None
    world.transact(lambda draft: image_db.remove_placement(draft, ONE, 2))
    assert world.view.get(IMAGES, ONE) is None and world.view.get(USES, ONE) is None


def test_image_added_again_during_deletion_is_kept(world: ImageDatabase) -> None:
    world.transact(lambda draft: image_db.mark_deleting(draft, "default", ONE))
    world.transact(lambda draft: image_db.add(draft, "default", ONE, Image(size=1, architecture="x86_64"), 3))
    world.transact(lambda draft: image_db.remove_placement(draft, ONE, 1))
    world.transact(lambda draft: image_db.remove_placement(draft, ONE, 2))
    assert image_db.member_ids(world.view, ONE) == [3] and image_db.find(world.view, "default", ONE)


def test_copy_of_missing_image_cannot_be_recorded(world: ImageDatabase) -> None:
    with pytest.raises(NotFound):
        world.transact(lambda draft: image_db.add_placement(draft, "cc" * 32, 1))


def test_alias_retargeting_and_name_conflicts(world: ImageDatabase) -> None:
    world.transact(lambda draft: image_db.create_alias(draft, "default", "a/b", ONE, "d"))
    with pytest.raises(AlreadyExists, match='Alias "a/b" already exists'):
        world.transact(lambda draft: image_db.create_alias(draft, "default", "a/b", TWO, ""))
    world.transact(lambda draft: image_db.replace_alias(draft, "default", "a/b", TWO, "e"))
    assert image_db.aliases(world.view, "default", ONE) == []
    assert [(alias.name, alias.description) for alias in image_db.aliases(world.view, "default", TWO)] == [("a/b", "e")]
    world.transact(lambda draft: image_db.create_alias(draft, "default", "c", ONE, ""))
    with pytest.raises(AlreadyExists, match='Alias "c" already exists'):
        world.transact(lambda draft: image_db.rename_alias(draft, "default", "a/b", "c"))
    with pytest.raises(Invalid, match="The target field is required"):
        world.transact(lambda draft: image_db.replace_alias(draft, "default", "c", "", ""))
    with pytest.raises(NodeError, match="Alias already exists: c"):
        world.transact(lambda draft: image_db.create_aliases(draft, "default", TWO, [("new", ""), ("c", "")]))
    with pytest.raises(NotFound):
        image_db.find_alias(world.view, "default", "new")


def test_last_use_is_written_at_most_once_a_minute(world: ImageDatabase) -> None:
    world.transact(lambda draft: image_db.record_use(draft, "default", ONE))
    before = world.state
    world.transact(lambda draft: image_db.record_use(draft, "default", ONE))
    assert world.view.get(USES, ONE) == View(before).get(USES, ONE)


def test_superseding_image_inherits_aliases_and_last_use(world: ImageDatabase) -> None:
    world.transact(lambda draft: image_db.create_alias(draft, "default", "x", ONE, "d"))
    world.transact(lambda draft: image_db.record_use(draft, "default", ONE))
    world.transact(lambda draft: image_db.supersede(draft, "default", ONE, TWO, auto_update=False))
    [alias] = image_db.aliases(world.view, "default", TWO)
    assert (alias.name, alias.description) == ("x", "d")
    assert world.view.get(USES, TWO) is not None and world.view.get(USES, ONE) is None
    assert [one for one, _image in image_db.all_images(world.view, "default")] == [TWO]
    with pytest.raises(NotFound):
        world.transact(lambda draft: image_db.supersede(draft, "default", ONE, TWO, auto_update=False))


def test_unused_cached_image_expires(world: ImageDatabase) -> None:
    for fingerprint, cached, uploaded, used in (
        ("1" * 64, True, 50.0, 0.0),
        ("2" * 64, True, 0.0, 100.0),
        ("3" * 64, False, 0.0, 0.0),
    ):
        image = Image(size=1, architecture="x86_64", cached=cached, uploaded_at=uploaded)
        world.transact(lambda draft, of=fingerprint, image=image: image_db.add(draft, "default", of, image, 1))
        if used:
            world.transact(lambda draft, of=fingerprint, used=used: draft.put(USES, of, ImageUse(last_used_at=used)))
    day = 86400.0
    assert list(expired(world.view, "default", 1, 49.0 + day)) == []
    assert list(expired(world.view, "default", 1, 50.0 + day)) == ["1" * 64]
    assert list(expired(world.view, "default", 1, 100.0 + day)) == ["1" * 64, "2" * 64]
    assert list(expired(world.view, "default", 0, 100.0 * day)) == []
