"""Stateless and stateful container snapshots."""
