"""Random faults and workloads on a cluster of real daemons."""
