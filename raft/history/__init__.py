"""The on-disk history of committed transactions."""
