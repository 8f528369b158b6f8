"""Kill a member's protected containers when its lease expires (node/failover/DESIGN.md)."""
