"""Exec and console sessions in containers."""
