"""Parse the lists of TCP and UDP ports in ACL rules and network forwards."""

import re

_RANGE = re.compile(r"\s*([0-9]{1,5})(?:-([0-9]{1,5}))?\s*")


def parse_port_ranges(text: str) -> list[range]:
    """Parse comma-separated ports and ranges, such as `22,8000-8010`, or raise ValueError. "" has no ports."""
    ranges = []
    if text:
        for item in text.split(","):
            match = _RANGE.fullmatch(item)
            ports = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
            if not ports or ports[-1] > 65535:
                raise ValueError(f'Invalid port "{item.strip()}": use a number up to 65535, or a range such as 80-90')
            ranges.append(ports)
    return ranges
