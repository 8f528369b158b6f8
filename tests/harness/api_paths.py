"""Paths of the API collections that several test modules use."""

NETWORKS = "/1.0/networks"
IMAGES = "/1.0/images"
VOLUMES = "/1.0/storage-pools/default/volumes/custom"
