"""The instance driver for virtual machines."""
