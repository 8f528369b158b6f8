"""Clients for remote image servers."""
