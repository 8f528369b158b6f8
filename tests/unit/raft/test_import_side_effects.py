"""Importing the Raft package must not break the `socket` module."""

import socket

import lxdnode.raft.node  # noqa: F401 - its import is what is tested


def test_import_leaves_inet_ntop_working() -> None:
    assert socket.inet_ntop(socket.AF_INET, bytes([127, 0, 0, 1])) == "127.0.0.1"
    assert socket.inet_ntop(socket.AF_INET6, bytes(15) + b"\1") == "::1"
