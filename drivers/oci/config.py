"""The defaults that an OCI image gives to its application containers.

They are the image property `oci.config`, which an instance has as `image.oci.config`. Any client can set that key, so
the values are untrusted.
"""

from collections.abc import Mapping

import msgspec

from lxdnode.drivers.errors import InvalidSetting


class Healthcheck(msgspec.Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """Docker's `HEALTHCHECK`. Durations are in nanoseconds, and 0 or null selects the default.

    Attributes:
        test: `("NONE",)`, `("CMD", program, argument, ...)` or `("CMD-SHELL", script)`.
    """

    test: tuple[str, ...] | None = None
    interval: int | None = 0
    timeout: int | None = 0
    start_period: int | None = 0
    retries: int | None = 0


class ImageConfig(msgspec.Struct, frozen=True, omit_defaults=True, rename="pascal"):
    """The `config` object of the OCI image specification. Image builders may write any absent value as null.

    Attributes:
        user: `USER` or `USER:GROUP`, each a name or a number.
        env: Entries of the form `NAME=VALUE`.
        stop_signal: A name such as `SIGQUIT`, or a number.
        volumes: The keys are the directories in which the application keeps data.
    """

    entrypoint: tuple[str, ...] | None = None
    cmd: tuple[str, ...] | None = None
    user: str | None = ""
    working_dir: str | None = ""
    env: tuple[str, ...] | None = None
    stop_signal: str | None = ""
    volumes: dict[str, dict[str, object] | None] | None = None
    healthcheck: Healthcheck | None = None


def is_application(instance_config: Mapping[str, str]) -> bool:
    """Return whether an instance was created from an OCI image."""
    return instance_config.get("image.type") == "oci"


def application_of(instance_config: Mapping[str, str]) -> ImageConfig | None:
    """Return the defaults of an application container's image, or None for any other instance.

    Raises:
        InvalidSetting: `image.oci.config` is malformed.
    """
    if not is_application(instance_config):
        return None
    try:
        return msgspec.json.decode(instance_config.get("image.oci.config") or "{}", type=ImageConfig)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidSetting(f"Invalid value for image.oci.config: {error}") from None
