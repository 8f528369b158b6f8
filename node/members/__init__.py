"""Cluster members: their records, authentication and connections to each other."""
