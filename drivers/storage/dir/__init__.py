"""The `dir` storage driver. Volumes are plain directories on any file system."""
