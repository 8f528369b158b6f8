"""Restart protected containers on another member when theirs fails (doc/failover.md)."""
