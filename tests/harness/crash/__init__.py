"""Daemons that crash or lose power at chosen points."""
