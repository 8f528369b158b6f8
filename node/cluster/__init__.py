"""Cluster membership: bootstrap, join, removal, health and disaster recovery."""
