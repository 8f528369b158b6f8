"""What "protect" means, for every client: failover, backups and optionally a fixed address (doc/failover.md)."""
