"""Evacuating a cluster member for maintenance, and restoring it."""
