"""Managed networks: database records, validation, and the bridges on this member."""
