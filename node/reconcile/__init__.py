"""Reconcilers, which bring this host in line with the cluster database and retry until they succeed."""
