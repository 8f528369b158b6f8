"""The addresses on which a proxy device listens and to which it connects."""

import socket
from typing import Any, Literal

import msgspec


class Address(msgspec.Struct, frozen=True):
    """A proxy endpoint. `host` is an IP address, a socket path, or `@NAME` for an abstract socket."""

    protocol: Literal["tcp", "udp", "unix"]
    host: str
    port: int

    @property
    def family(self) -> int:
        """The socket address family."""
        if self.protocol == "unix":
            return socket.AF_UNIX
        return socket.AF_INET6 if ":" in self.host else socket.AF_INET

    @property
    def kind(self) -> int:
        """The socket type: `SOCK_STREAM` or `SOCK_DGRAM`."""
        return socket.SOCK_DGRAM if self.protocol == "udp" else socket.SOCK_STREAM

    @property
    def is_file(self) -> bool:
        """Whether the address is the path of a Unix socket file."""
        return self.protocol == "unix" and not self.host.startswith("@")

    @property
    def text(self) -> str:
        """The address as written in a proxy device's configuration."""
        host = f"[{self.host}]" if self.family == socket.AF_INET6 else self.host
        return f"{self.protocol}:{host}" if self.protocol == "unix" else f"{self.protocol}:{host}:{self.port}"

    @property
    def sockaddr(self) -> Any:
        """The address in the form that `bind` takes. Not valid for socket files."""
        return "\0" + self.host[1:] if self.protocol == "unix" else (self.host, self.port)
