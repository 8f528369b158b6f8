"""Copies beyond a plain creation: refreshes, and copies to and from other servers."""
