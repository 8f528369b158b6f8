"""The resolver at 127.0.0.11 takes only addresses and names from a container's files."""

import pytest

from lxdnode.drivers.oci import resolver


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("10.0.0.2 db my_db.example # old", ["db,10.0.0.2", "my_db.example,10.0.0.2"]),
        ("fd00::2\tdb", ["db,fd00::2"]),
        ("# shop-db db", []),
        ("fe80::1%eth0,x db", []),
        ('10.0.0.2 a,b 300 10.0.0.3 "x a..b dhcp-script=/bin/sh é ' + "a" * 64, []),
    ],
)
def test_hosts_become_records(line: str, expected: list[str]) -> None:
    records = [setting for setting in resolver.host_records(line) if not setting.startswith("server=/")]
    assert records == [f"host-record={record}" for record in expected]


def test_resolver_does_not_ask_itself() -> None:
    text = "search lxd\nnameserver 127.0.0.11\nnameserver\nnameserver x\nnameserver 10.0.0.1\n"
    assert list(map(str, resolver.nameservers(text))) == ["10.0.0.1"]
