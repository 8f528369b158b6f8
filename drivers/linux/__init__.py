"""Linux kernel interfaces: cgroups, mounts, ID maps, processes and hardware information."""
