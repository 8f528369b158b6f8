"""Kill a member's protected containers when its lease expires (doc/failover.md, "Design")."""
