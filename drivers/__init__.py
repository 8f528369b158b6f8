"""Host drivers for LXC, networks, storage and images, independent of the cluster and the HTTP API."""
