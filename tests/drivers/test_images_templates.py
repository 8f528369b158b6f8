"""Image templates are rendered into the container's files and nowhere else."""

import os
import subprocess
from pathlib import Path

import pytest

from lxdnode.drivers.errors import DriverError
from lxdnode.drivers.images.metadata import Context, render_templates
from lxdnode.drivers.linux.files import Root

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
CONTEXT = Context(
    container={"name": "c1", "architecture": "x86_64", "privileged": "false", "ephemeral": "false"},
    config={"user.data": "value\n", "user.words": "<a & b>"},
    devices={"eth0": {"type": "nic"}},
)


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    """A container's volume without templates."""
    (tmp_path / "rootfs/etc").mkdir(parents=True)
    (tmp_path / "templates").mkdir()
    return tmp_path


def render(volume: Path, text: str, *triggers: str, path: str = "/etc/made", more: str = "") -> str:
    """Render one template whose triggers are create and start, and return the content of its target file."""
    (volume / "templates/t.tpl").write_text(text)
    (volume / "metadata.yaml").write_text(
        f"architecture: x86_64\ncreation_date: 1\ntemplates:\n  {path}:\n    when: [create, start]\n"
        f"    template: t.tpl\n    properties: {{greeting: hello}}\n{more}"
    )
    with Root(volume / "rootfs", ()) as root:
        render_templates(volume, root, triggers or ("create",), CONTEXT)
    created = volume / f"rootfs{path}"
    return created.read_text() if created.exists() else ""


def test_template_context_variables(volume: Path) -> None:
    text = "{{ container.name }} {{ trigger }} {{ path }} {{ properties.greeting }} {{ devices.eth0.type }}\n"
    assert render(volume, text) == "c1 create /etc/made hello nic\n"
    assert (volume / "rootfs/etc/made").stat().st_mode & 0o777 == 0o644


def test_values_are_not_escaped_and_missing_values_are_empty(volume: Path) -> None:
    text = (
        '{{ config_get("user.words", "") }}|{{ config_get("user.data", "") }}|{{ config_get("x", "d") }}|{{ no.such }}'
    )
    assert render(volume, text) == "<a & b>|value|d|"
    # Images take the default from the template's properties, where it may be missing.
    assert (
        render(volume, '{{ config_get("x", properties.greeting) }}|{{ config_get("x", properties.none) }}') == "hello|"
    )


def test_existing_file_is_overwritten_unless_create_only(volume: Path) -> None:
    created = volume / "rootfs/etc/made"
    created.write_text("old")
    created.chmod(0o600)
    assert render(volume, "new", more="    create_only: true\n") == "old"
    assert render(volume, "new") == "new"
    assert created.stat().st_mode & 0o777 == 0o600


def test_immutable_file_is_left_unchanged(volume: Path) -> None:
    created = volume / "rootfs/etc/made"
    created.write_text("locked")
    subprocess.run(["chattr", "+i", created], check=True)
    try:
        assert render(volume, "new") == "locked"
    finally:
        subprocess.run(["chattr", "-i", created], check=True)


def test_empty_metadata_means_no_templates(volume: Path) -> None:
    """A container's metadata is editable, so fields that an image requires must not be required to start."""
    for text in ("", "{}", "architecture: vax\n"):
        (volume / "metadata.yaml").write_text(text)
        with Root(volume / "rootfs", ()) as root:
            render_templates(volume, root, ("create", "start"), CONTEXT)
    assert list((volume / "rootfs/etc").iterdir()) == []


def test_only_matching_trigger_renders_and_parents_are_created(volume: Path) -> None:
    assert render(volume, "x", "copy") == ""
    assert render(volume, "x", "start", path="/var/lib/cloud/seed") == "x"
    assert (volume / "rootfs/var/lib").stat().st_mode & 0o777 == 0o755


def test_target_symlink_cannot_escape_container(volume: Path, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.write_text("mine")
    (volume / "rootfs/etc/made").symlink_to(outside)
    with pytest.raises(DriverError, match=r"Failed to render template t.tpl for /etc/made"):
        render(volume, "theirs")
    assert outside.read_text() == "mine"


def test_enospc_error_suggests_remedy(volume: Path) -> None:
    full = volume / "rootfs/full"
    full.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "none", full], check=True)
    try:
        (full / "file").write_bytes(bytes(4096))
        with pytest.raises(DriverError, match=r"Failed to render .*: No space left on device: free up disk space"):
            render(volume, "x", path="/full/made")
    finally:
        subprocess.run(["umount", full], check=True)


def test_symlinked_template_or_metadata_is_rejected(volume: Path, tmp_path: Path) -> None:
    """The image's author could otherwise have a host file copied into the container."""
    (tmp_path / "secret").write_text("mine")
    render(volume, "")
    for name in ("templates/t.tpl", "metadata.yaml"):
        text = (volume / name).read_text()
        (volume / name).unlink()
        (volume / name).symlink_to(tmp_path / "secret")
        with Root(volume / "rootfs", ()) as root, pytest.raises(DriverError):
            render_templates(volume, root, ("create",), CONTEXT)
        (volume / name).unlink()
        (volume / name).write_text(text)
    assert (volume / "rootfs/etc/made").read_text() == ""


@pytest.mark.parametrize(
    "text",
    [
        "{{ 9**9**9 }}",
        "{{ ().__class__.__base__.__subclasses__() }}",
        "{% for i in range(10000000) %}x{% endfor %}",
        '{% for a in "x"|ljust:1000000 %}{% for b in "x"|ljust:1000000 %}{% endfor %}{% endfor %}',
        "{{ unclosed",
        '{{ "1.0e999"|float % 2 }}',
        '{{ 1 in "a" }}{{ 1 / 0 }}',
    ],
)
def test_hostile_or_invalid_template_fails_cleanly(volume: Path, text: str) -> None:
    with pytest.raises(DriverError, match="Failed to render template"):
        render(volume, text)


def test_template_cannot_leak_memory_addresses(volume: Path) -> None:
    assert render(volume, '<{{ config_get|stringformat:"%s" }}>') == "<>"


def test_loop_may_reuse_a_variable_name(volume: Path) -> None:
    assert render(volume, '{% for a, a in "xy" %}.{% endfor %}{% for forloop in "z" %}.{% endfor %}') == "..."


def test_path_with_nul_byte_is_rejected(volume: Path) -> None:
    """Every parent after the NUL would appear to exist, and checking a megabyte of them takes half an hour."""
    path = r'"new/../\0/a/a"'
    with pytest.raises(DriverError, match="NUL byte"):
        render(volume, "", path=path)
    assert not (volume / "rootfs/new").exists()


def test_creating_parents_counts_toward_time_limit(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An empty template takes no steps, but creating its parents below long symlinks takes seconds."""
    monkeypatch.setattr("lxdnode.drivers.images.metadata._RENDER_CPU_SECONDS", 0)
    with pytest.raises(DriverError, match="CPU time limit"):
        render(volume, "", path="/new/made")


def test_path_below_regular_file_is_a_render_error(volume: Path) -> None:
    (volume / "rootfs/file").touch()
    with pytest.raises(DriverError, match="Failed to render template"):
        render(volume, "", path="/file/made")
