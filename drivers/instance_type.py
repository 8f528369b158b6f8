"""LXD's instance types. An instance's type selects its instance driver."""

CONTAINER = "container"
VIRTUAL_MACHINE = "virtual-machine"
INSTANCE_TYPES = (CONTAINER, VIRTUAL_MACHINE)
