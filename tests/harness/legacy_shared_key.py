"""Launcher for a daemon that behaves like the versions in which all members shared one key."""

OLDER = """
from lxdnode.node import cli
from lxdnode.node.server.tls_endpoints import Endpoints
async def nothing(*_arguments):
    pass
Endpoints.replace_member_keypair = Endpoints.rotate_shared_key = nothing
cli.main()
"""
