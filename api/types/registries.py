"""Request and response types of /1.0/registries."""

import msgspec


class RegistryPut(msgspec.Struct):
    """A login to an OCI registry. `certificate` is that of a private authority, in PEM format."""

    username: str = ""
    password: str = ""
    certificate: str = ""


class Registry(msgspec.Struct):
    """A project's login to the OCI registry whose HOST[:PORT] is `name`. The password is never shown."""

    name: str
    username: str
    certificate: str
    project: str
