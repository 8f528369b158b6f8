"""Prometheus metrics of this member and its instances."""
