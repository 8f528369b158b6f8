"""Stand-ins for external services and for parts of the daemon."""
