"""Health checks of running instances, by command, TCP or HTTP."""
