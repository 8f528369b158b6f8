"""Communication with the guest of a virtual machine, through the agent of Incus or LXD."""
