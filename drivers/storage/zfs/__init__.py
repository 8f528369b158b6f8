"""The `zfs` storage driver. Volumes are datasets, and copies are clones."""
