"""Moves of containers to another cluster member or storage pool."""
