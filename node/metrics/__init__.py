"""Prometheus metrics of this member and its containers."""
