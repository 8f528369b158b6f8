"""The NIC settings that only an application container can have (API extension `oci_network_config`).

They are an address in CIDR notation, its gateway, and `none` without an IP filter. All take effect inside the
container, so the host's code sees a NIC without them.
"""

from lxdnode.drivers.config import Key, Table, address_of, is_true, or_keywords
from lxdnode.drivers.devices.device import INVALID_OPTION, Device
from lxdnode.drivers.devices.nic.keys import ADDRESSED_TYPES
from lxdnode.drivers.devices.nic.spoof_filter import IP_FILTERS
from lxdnode.drivers.network.allocation import NONE


def for_host(device: dict[str, str], network_type: str = "") -> dict[str, str]:
    """Return a device without those settings. A bridged NIC keeps its plain address, which is reserved and filtered.

    Args:
        network_type: The type of the managed network that the device names, if it is not a bridge.
    """
    kind = device.get("nictype") or network_type or "bridged"
    if device.get("type") != "nic" or kind in ADDRESSED_TYPES:
        return device
    nic = dict(device)
    for key, switch in IP_FILTERS.items():
        address, slash, _ = nic.get(key, "").partition("/")
        if slash:
            nic.pop(key.replace("address", "gateway"), None)
            nic[key] = address
        if (slash and kind != "bridged") or (address == NONE and not is_true(nic.get(switch))):
            del nic[key]
    return nic


def validate(device: Device, network_type: str) -> None:
    """Raise ValueError if one of the settings that `for_host` removes is invalid."""
    if device.get("type") != "nic" or device.get("nictype") in ADDRESSED_TYPES:
        return
    for version, bits in ((4, 32), (6, 128)):
        key = f"ipv{version}.address"
        gateway = f"ipv{version}.gateway"
        address, slash, length = device.get(key, "").partition("/")
        if not slash:
            continue
        if network_type == "overlay":
            raise ValueError(f'An overlay provides the prefix length and the gateway. Set "{key}" to a plain address')
        if not address or "%" in address or length not in map(str, range(1, bits + 1)):
            raise ValueError(INVALID_OPTION.format(key=key, error="expected ADDRESS/PREFIX"))
        checks = [Key(key, address_of(version)), Key(gateway, or_keywords(address_of(version), NONE))]
        Table("", checks, invalid=INVALID_OPTION).validate({key: address, gateway: device.get(gateway, "")})
