"""The command of an application follows from its image and its keys, as in Docker. So do its sysctls."""

import json

import pytest

from lxdnode.drivers.linux.idmap import Range, insert, parse_raw
from lxdnode.drivers.oci import invocation, manifests, network, process
from lxdnode.node.records.healthcheck_keys import check_of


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
        ("/usr/bin/init", {}, False, True),
        ("/entry /bin/init", {}, False, True),
        ("/sbin/openrc-init", {}, False, True),
        ("/restic init", {}, False, False),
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


@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ({}, ["web"]),
        ({"oci.hostname": "mx.example.com"}, ["mx.example.com", "mx"]),
        ({"oci.hostname": "mx", "oci.domainname": "example.com"}, ["mx.example.com", "mx"]),
        ({"oci.domainname": "example.com"}, ["web.example.com", "web"]),
    ],
)
def test_full_name_comes_first_among_the_own_names(keys: dict[str, str], names: list[str]) -> None:
    assert invocation.own_names(keys, "web") == names


def test_null_stands_for_an_absent_value() -> None:
    check = {"Test": ["CMD", "true"]}
    nulls = dict.fromkeys(("User", "WorkingDir", "StopSignal", "Env", "Entrypoint", "Cmd"))
    config = nulls | {
        "Volumes": {"/data": None},
        "Healthcheck": check | dict.fromkeys(("Interval", "Timeout", "StartPeriod", "Retries")),
    }
    assert manifests.decode(json.dumps({"config": config, "variant": None}).encode(), manifests.ConfigFile).config
    keys = image(**config)
    assert (process.directory(keys), process.stop_signal(keys), process.volume_paths(keys)) == ("/", 15, ["/data"])
    assert check_of(keys) == check_of(image(Healthcheck=check))


@pytest.mark.parametrize(
    ("size", "raw", "expected"),
    [
        (0, "", "0 2147483647"),
        (65536, "", "0 65535"),
        (2**32 - 200_000, "", "0 2147483647"),
        (65536, "both 1000 1000", "1000 65535"),
    ],
)
def test_groups_that_may_ping_are_mapped(size: int, raw: str, expected: str) -> None:
    idmap = insert(Range(100_000, size).full_map(), parse_raw(raw)) if size else ()
    assert network.sysctls(idmap)["net.ipv4.ping_group_range"] == expected


def test_empty_variables_clear_those_of_the_image_and_leave_system_containers_alone() -> None:
    keys = {"oci.empty_variables": "A C"}
    assert process.image_environment(image(Env=["A=1", "B=2"]) | keys) == {"A": "", "B": "2", "C": ""}
    assert process.image_environment(keys) == {}


@pytest.mark.parametrize("value", ["A=1", "''", "'A", "A\0"])
def test_invalid_names_of_empty_variables(value: str) -> None:
    with pytest.raises(ValueError):
        process.check_variable_names(value)
