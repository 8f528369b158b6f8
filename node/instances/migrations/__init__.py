"""Migration of containers to and from other LXD servers."""
