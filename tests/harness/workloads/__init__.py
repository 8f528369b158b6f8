"""Programs that run in containers to make their state observable."""
