"""The data path of overlay networks on one host. See doc/overlay-design.md."""
