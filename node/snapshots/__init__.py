"""Stateless and stateful instance snapshots."""
