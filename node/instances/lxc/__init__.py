"""The liblxc implementation of the instance driver interface."""
