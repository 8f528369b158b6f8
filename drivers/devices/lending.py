"""Stop hook of containers that were started before the hook moved to `nic.physical`.

liblxc keeps the command line of a hook for as long as the container runs, so this module must survive an upgrade.
"""

import runpy

if __name__ == "__main__":
    runpy.run_module("lxdnode.drivers.devices.nic.physical", run_name="__main__")
