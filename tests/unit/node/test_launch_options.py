"""Docker's syntaxes of `lxd-node launch`, and the devices that they become."""

import pytest

from lxdnode.node.cli import application_spec
from lxdnode.node.cli.application_spec import Tmpfs
from lxdnode.node.cli.launch import base_devices, parse_port, parse_variables, parse_volume


@pytest.mark.parametrize(
    ("text", "listen", "connect"),
    [
        ("8080:80", "tcp:0.0.0.0:8080", "tcp:0.0.0.0:80"),
        ("127.0.0.1:53:5353/udp", "udp:127.0.0.1:53", "udp:0.0.0.0:5353"),
        ("[::1]:80-81:90-91/tcp", "tcp:[::1]:80-81", "tcp:0.0.0.0:90-91"),
        ("[::]:80:80", "tcp:0.0.0.0:80", "tcp:0.0.0.0:80"),
    ],
)
def test_port_becomes_a_proxy(text: str, listen: str, connect: str) -> None:
    (device,) = application_spec.devices([parse_port(text)]).values()
    kept = {"keep_source": "ipv4"} if "0.0.0.0" in listen else {}
    assert device == {"type": "proxy", "listen": listen, "connect": connect, **kept}


@pytest.mark.parametrize(
    ("texts", "message"),
    [
        ("80", "random port"),
        ("127.0.0.1::80", "random port"),
        ("80-81:80", "same number"),
        ("65536:80", "Invalid port"),
        ("80:80/sctp", "tcp or udp"),
        ("::1:80:80", "in brackets"),
        ("host:80:80", "IPv4 or IPv6 address"),
        ("80:80 80:81", "used twice"),
    ],
)
def test_invalid_port_is_refused(texts: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        application_spec.devices(map(parse_port, texts.split()))


def test_mounts_become_disks() -> None:
    mounts = [parse_volume("a:/x/y/:ro,nocopy", "p"), parse_volume("b:/x-y", "p")]
    assert list(application_spec.devices(mounts=[*mounts, Tmpfs("/tmp", 4096)]).values()) == [
        {"type": "disk", "pool": "p", "source": "a", "path": "/x/y", "readonly": "true", "initial.copy": "false"},
        {"type": "disk", "pool": "p", "source": "b", "path": "/x-y"},
        {"type": "disk", "source": "tmpfs:", "path": "/tmp", "size": "4096"},
    ]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("/data", "NAME:PATH"),
        ("./data:/data", "directory of the host"),
        ("a:data", "absolute path"),
        ("a:/x/..", "absolute path"),
        ("a:/x:shared", "Invalid options"),
    ],
)
def test_invalid_volume_is_refused(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        application_spec.devices(mounts=[parse_volume(text, "p")])


def test_bare_variable_comes_from_the_caller() -> None:
    assert parse_variables(["A=1=2", "B=", "C", "D"], {"B": "b", "C": "c"}) == {"A": "1=2", "B": "", "C": "c"}


def test_pool_and_network_replace_the_devices_of_profiles() -> None:
    disk = {"type": "disk", "path": "/", "pool": "a", "size": "1GiB"}
    inherited = {"main": disk, "lan": {"type": "nic", "nictype": "macvlan", "parent": "eno1"}}
    assert base_devices(inherited, None, None) == ({}, "a")
    expected = {"main": disk | {"pool": "b"}, "lan": {"type": "nic", "network": "net", "name": "eth0"}}
    assert base_devices(inherited, "b", "net") == (expected, "b")
