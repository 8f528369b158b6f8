"""Exec and console sessions in instances."""
