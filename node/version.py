"""Version of lxd-node and of the LXD API that it implements."""

VERSION = "0.1.0"
"""The lxd-node release, as reported by each member."""
LXD_VERSION = "5.0.2"
"""The LXD release whose messages and status codes are emulated. Terraform and Juju reject servers below 5.0.0."""
