"""The external addresses of overlays on the host that holds them. See doc/fixed-addresses.md."""
