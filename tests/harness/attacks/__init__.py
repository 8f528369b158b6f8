"""Hostile programs for the security tests."""
