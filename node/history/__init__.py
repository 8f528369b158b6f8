"""Audit history of database changes: what changed, when, who requested it, and the old and new values."""
