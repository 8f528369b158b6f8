"""The addresses that a server listens on. The client uses this module too, so it imports nothing."""


def with_port(address: str, default: int = 8443) -> str:
    """Normalize `host[:port]` by adding the default port and bracketing a bare IPv6 address. "" is unchanged."""
    if not address:
        return ""
    if address.startswith("["):
        return address if "]:" in address else f"{address}:{default}"
    if address.count(":") > 1:
        return f"[{address}]:{default}"
    host, colon, port = address.partition(":")
    return f"{host}:{port}" if colon and port else f"{host}:{default}"
