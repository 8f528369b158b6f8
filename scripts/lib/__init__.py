"""Helpers of the commands in `scripts/`."""
