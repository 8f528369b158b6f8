"""Restart protected instances on another member when theirs fails (doc/failover.md)."""
