"""Detect dead TCP peers with keepalive probes."""

import socket

import trio


def enable_tcp_keepalive(connected: trio.socket.SocketType) -> None:
    """Enable TCP keepalive on a socket: probe after 15 s of inactivity, and drop the connection after 60 s."""
    connected.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 15)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 15)
    connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 60_000)
