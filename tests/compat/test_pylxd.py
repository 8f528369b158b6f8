"""The container operations in pylxd's documentation, over TLS to a member that does not host the containers."""

import gc
import json
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pylxd import Client
from pylxd.exceptions import LXDAPIException, NotFound

from lxdnode.node.tls.keypair import generate, save
from scripts.lib.busybox import assemble, find_busybox, unified
from tests.harness.daemons import PASSWORD, Daemon
from tests.harness.inprocess_api import free_port

pytestmark = [
    pytest.mark.filterwarnings("ignore::DeprecationWarning:pylxd"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning:ws4py"),
    # pylxd leaves exec sockets to the garbage collector; see the end of the exec test.
    pytest.mark.filterwarnings("ignore:Exception ignored in. <ssl.SSLSocket:pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:unclosed <ssl.SSLSocket:ResourceWarning"),
    # pylxd warns about every field that it does not know or does not expose.
    pytest.mark.filterwarnings("ignore:Attempted to set unknown attribute:UserWarning"),
]

PROFILE = {"name": "default", "devices": {"root": {"type": "disk", "path": "/", "pool": "default"}}}


@pytest.fixture(scope="module")
def direct() -> Iterator[None]:
    """Unset the variables that make requests use another CA bundle than the one it is given."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("REQUESTS_CA_BUNDLE", "CURL_CA_BUNDLE"):
            patch.delenv(name, raising=False)
        yield


@pytest.fixture(scope="module")
def client(direct: None) -> Iterator[Any]:
    """A client authenticated with m1 by the trust password. Containers are placed on m2 with `target`."""
    directory = Path(tempfile.mkdtemp(prefix="lxdn-", dir="/tmp"))
    directory.chmod(0o711)
    first, second = (Daemon(directory / name, name=name) for name in ("m1", "m2"))
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    try:
        for member in (first, second):
            member.start()
        for member in (first, second):
            member.wait_ready()
        preseed = {
            "config": {"core.https_address": addresses[0], "core.trust_password": PASSWORD},
            "storage_pools": [{"name": "default", "driver": "dir"}],
            "profiles": [PROFILE],
            "cluster": {"enabled": True, "server_name": "m1"},
        }
        first.command("init", "--preseed", stdin=json.dumps(preseed).encode())
        join = {
            "enabled": True,
            "server_name": "m2",
            "server_address": addresses[1],
            "cluster_address": addresses[0],
            "cluster_certificate": (first.directory / "cluster.crt").read_text(),
            "cluster_password": PASSWORD,
            "member_config": [{"entity": "storage-pool", "name": "default", "key": "source", "value": ""}],
        }
        second.put("/1.0/cluster", join)
        save(directory, "client", generate())
        pair = (str(directory / "client.crt"), str(directory / "client.key"))
        server = str(first.directory / "cluster.crt")
        created = Client(endpoint=f"https://{addresses[0]}", cert=pair, verify=server)
        assert not created.trusted
        created.authenticate(PASSWORD)
        assert created.trusted
        image = created.images.create(unified(assemble(find_busybox())), public=False, wait=True)
        image.add_alias("busybox", "the one of the tests")
        yield created
    finally:
        second.stop()
        first.stop()
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def container(client: Any, request: pytest.FixtureRequest) -> Iterator[Any]:
    """A stopped container on m2, named after the test."""
    name = request.node.name.removeprefix("test_").replace("_", "-")[:30].strip("-")
    config = {"name": name, "source": {"type": "image", "alias": "busybox"}}
    created = client.containers.create(config, wait=True, target="m2")
    assert created.location == "m2"
    yield created
    if client.containers.exists(name):
        created = client.containers.get(name)
        if created.status == "Running":
            created.stop(wait=True)
        created.delete(wait=True)


def test_container_list_get_and_delete(client: Any, container: Any) -> None:
    assert client.containers.exists(container.name)
    assert [one.name for one in client.containers.all()] == [container.name]
    result = client.containers.get(container.name)
    assert (result.status, result.architecture, result.ephemeral) == ("Stopped", os.uname().machine, False)
    result.delete(wait=True)
    assert not client.containers.exists(container.name)
    with pytest.raises(NotFound):
        client.containers.get(container.name)


def test_empty_container_is_created(client: Any) -> None:
    empty = client.containers.create({"name": "empty", "source": {"type": "none"}}, wait=True)
    assert empty.status == "Stopped"
    empty.delete(wait=True)


def test_container_start_freeze_restart_and_stop(container: Any) -> None:
    for action, status in (
        (container.start, "Running"),
        (container.freeze, "Frozen"),
        (container.unfreeze, "Running"),
        (container.restart, "Running"),
        (container.stop, "Stopped"),
    ):
        action(wait=True)
        container.sync()
        assert container.status == status
        assert container.state().status == status


def test_attributes_are_saved(client: Any, container: Any) -> None:
    container.description = "changed"
    container.config["user.colour"] = "blue"
    container.save(wait=True)
    assert client.containers.get(container.name).config["user.colour"] == "blue"
    container.config["limits.memory"] = "nonsense"
    with pytest.raises(LXDAPIException, match="Invalid value: nonsense"):
        container.save(wait=True)


def test_a_container_is_renamed(client: Any, container: Any) -> None:
    container.rename("another-name", wait=True)
    assert not client.containers.exists("a-container-is-renamed")
    client.containers.get("another-name").delete(wait=True)


def test_exec_with_input_output_and_environment(container: Any) -> None:
    container.start(wait=True)
    done = container.execute(
        ["sh", "-c", "cat; echo $COLOUR; echo wrong >&2; exit 3"], {"COLOUR": "blue"}, stdin_payload="in\n"
    )
    assert (done.exit_code, done.stdout, done.stderr) == (3, "in\nblue\n", "wrong\n")
    received: list[str] = []
    assert container.execute(["echo", "said"], stdout_handler=received.append).exit_code == 0
    assert "".join(received).strip() == "said"
    urls = container.raw_interactive_execute(["sh"])
    assert sorted(urls) == ["control", "ws"]
    assert "/websocket?secret=" in urls["ws"]
    gc.collect()


def test_file_push_pull_and_delete(container: Any, tmp_path: Path) -> None:
    container.files.put("/tmp/one", b"\x00\xffdata", mode=0o640, uid=7, gid=8)
    assert container.files.get("/tmp/one") == b"\x00\xffdata"
    container.files.mk_dir("/tmp/made", mode=0o755)
    tree, back = tmp_path / "tree", tmp_path / "back"
    (tree / "below").mkdir(parents=True)
    (tree / "below" / "two").write_text("two")
    container.files.recursive_put(str(tree), "/tmp/tree")
    container.files.recursive_get("/tmp/tree", str(back))
    assert (back / "below" / "two").read_text() == "two"
    assert container.files.delete_available()
    container.files.delete("/tmp/one")
    with pytest.raises(NotFound):
        container.files.get("/tmp/one")


def test_snapshot_create_rename_restore_and_delete(container: Any) -> None:
    container.files.put("/tmp/kept", b"before")
    snapshot = container.snapshots.create("first", stateful=False, wait=True)
    assert [one.name for one in container.snapshots.all()] == ["first"]
    container.files.put("/tmp/kept", b"after")
    snapshot.rename("renamed", wait=True)
    assert container.snapshots.get("renamed").stateful is False
    container.restore_snapshot("renamed", wait=True)
    assert container.files.get("/tmp/kept") == b"before"
    container.snapshots.get("renamed").delete(wait=True)
    assert container.snapshots.all() == []


def test_snapshot_is_published(client: Any, container: Any) -> None:
    """Container.publish is not tested: pylxd takes its type from a field that is newer than the API baseline."""
    snapshot = container.snapshots.create("first", wait=True)
    image = snapshot.publish(public=True, wait=True)
    assert client.images.get(image.fingerprint).public is True
    image.delete(wait=True)
