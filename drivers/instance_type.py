"""LXD's instance types. An instance's type selects its instance driver."""

CONTAINER = "container"
VIRTUAL_MACHINE = "virtual-machine"
INSTANCE_TYPES = (CONTAINER, VIRTUAL_MACHINE)


def label(instance_type: str, name: str) -> str:
    """Return `container "NAME"` or `virtual machine "NAME"`, for use in a message."""
    noun = instance_type.replace("-", " ")
    return f'{noun} "{name}"'


def lxd_message(for_container: str, instance_type: str) -> str:
    """Return a message that LXD words by the type of the instance: it calls a virtual machine an instance."""
    if instance_type == CONTAINER:
        return for_container
    return for_container.replace("Container", "Instance").replace("container", "instance")
