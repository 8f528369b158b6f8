"""Protect instances: set up failover, backups and optionally a fixed address in one step (doc/failover.md).

The package works on groups. An instance's group is the set of instances that fail over together with it.
"""
