"""The lease without which this member does not run protected instances (node/failover/DESIGN.md)."""
