"""The `ceph` storage driver. Volumes are RBD images that all members can access."""
