"""Unauthenticated debug server on `core.debug_address`, which serves CPU and memory profiles of the daemon."""
