"""Run the commands of doc/tutorial.md from the source. scripts/checks/test-package runs them with the package."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from lxdnode.node.cli.command_setup import HOST_COMMANDS
from tests.harness.daemons import Cluster, short_name
from tests.harness.servers import PREFIX
from tests.harness.source_tutorial import source_tutorial
from tests.harness.tutorial import NETWORK, SERVERS, Tutorial
from tests.harness.workstation import as_user, install_client

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]


@pytest.fixture
def tutorial(directory: Path, tmp_path: Path) -> Iterator[Tutorial]:
    """A reader with three uninitialized servers."""
    directory /= short_name(tmp_path)
    cluster = Cluster(directory, len(SERVERS), PREFIX + "t", NETWORK)
    with source_tutorial(cluster, directory) as reader:
        yield reader


def test_service_keeps_its_address_in_a_move(tutorial: Tutorial) -> None:
    tutorial.follow("Create the cluster", "Survive the death of a server")
    tutorial.check_service()


def test_recipes_continue_the_tutorial(tutorial: Tutorial, tmp_path: Path) -> None:
    """Caddy signs its own certificate, as Let's Encrypt is out of reach. A local directory stands for the NAS."""
    tutorial.follow("Create the cluster", "Move it")
    (tmp_path / "nas").mkdir()
    (tmp_path / "nas/film").touch()
    tutorial.follow_recipes(
        {
            "    reverse_proxy": "    tls internal\n    reverse_proxy",
            "https://www.example.com": f"-k --resolve www.example.com:443:{NETWORK}.101 https://www.example.com",
            "/srv/reports": str(tmp_path / "reports"),
            "/mnt/nas": str(tmp_path / "nas"),
        }
    )
    assert tutorial.run("beta", "lxd-node exec files -- ls /nas") == "film\n"


def test_service_survives_a_dead_server_and_is_restored(tutorial: Tutorial) -> None:
    tutorial.follow("Create the cluster")
    tutorial.check_result()


def test_daily_work_is_done_on_a_workstation_without_root(tutorial: Tutorial, directory: Path, tmp_path: Path) -> None:
    """Only the blocks with a command about the host itself are run on the servers."""
    user = as_user(directory / "home", install_client(directory / "pipx"))
    tutorial.work_remotely([*user, f"SSL_CERT_FILE={directory / 'images.crt'}"], HOST_COMMANDS)
    shutil.copy(directory / short_name(tmp_path) / "web/web.crt", directory / "images.crt")
    tutorial.follow("Create the cluster")
    tutorial.check_result()
    assert (directory / "home/vault.key").exists()
