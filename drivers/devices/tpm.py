"""The `tpm` device type: an emulated TPM 2.0 for a virtual machine, which the instance driver starts."""

from lxdnode.drivers.config import only_for
from lxdnode.drivers.devices.device import DeviceType, no_validation
from lxdnode.drivers.instance_type import VIRTUAL_MACHINE

TPM = DeviceType(
    "tpm",
    (),
    no_validation,
    lambda context: [],
    ignored=tuple(only_for("TPMs in containers", "path", "pathrm")),
    instance_types=(VIRTUAL_MACHINE,),
)
