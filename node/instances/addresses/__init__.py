"""Allocate the addresses of NICs: on overlays, for IP filters, and in MAAS."""
