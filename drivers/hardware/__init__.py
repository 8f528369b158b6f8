"""The host's hardware inventory, read from sysfs, in the format of LXD's `GET /1.0/resources`."""
