"""The lease without which this member does not run protected instances (doc/failover.md, "Leases")."""
