"""The command of an application follows from its image and its keys, as in Docker."""

import json

import pytest

from lxdnode.drivers.oci import process


def image(**config: object) -> dict[str, str]:
    return {"image.type": "oci", "image.oci.config": json.dumps(config)}


@pytest.mark.parametrize(
    ("entrypoint", "keys", "expected"),
    [
        (["script"], {}, ["script", "server"]),
        (["script"], {"oci.command": "server --save ''"}, ["script", "server", "--save", ""]),
        (["script"], {"oci.entrypoint": "sh -e"}, ["sh", "-e"]),
        (["script"], {"oci.entrypoint": "sh -c", "oci.command": "'a b'"}, ["sh", "-c", "a b"]),
        ([""], {"oci.command": "other"}, ["other"]),
        (None, {"oci.command": ""}, ["server"]),
    ],
)
def test_arguments(entrypoint: list[str] | None, keys: dict[str, str], expected: list[str]) -> None:
    assert process.arguments(image(Entrypoint=entrypoint, Cmd=["server"]) | keys) == expected


@pytest.mark.parametrize(
    ("command", "keys", "has_s6", "expected"),
    [
        ("/server", {}, False, False),
        ("/server", {"oci.init": "false"}, False, True),
        ("/init", {"oci.init": "true"}, False, True),
        ("/bin/systemd --system", {}, False, True),
        ("/entry /sbin/init", {}, False, True),
        ("/server --scripts /init --log systemd", {}, False, False),
        ("/entry", {"oci.command": "a"}, True, True),
        ("/entry", {"oci.entrypoint": "/entry"}, True, False),
    ],
)
def test_which_application_is_pid_1(command: str, keys: dict[str, str], has_s6: bool, expected: bool) -> None:
    words = command.split()
    assert process.is_pid_1(image(Entrypoint=words) | keys, words[0], has_s6=has_s6) is expected
