"""The `lvm` storage driver. Each volume is a logical volume with its own file system."""
