"""The data path of overlay networks on one host. See node/networks/DESIGN.md."""
