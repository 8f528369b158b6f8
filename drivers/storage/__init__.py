"""Storage drivers, which manage pools and volumes on this host behind a common interface."""
