"""Trust store of client certificates."""
