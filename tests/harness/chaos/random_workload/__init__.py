"""Random operations on instances, volumes and backups, checked against a model. See `scripts/chaos workload`."""
