"""The `btrfs` storage driver. Volumes are subvolumes, so copies within a pool are instant."""
