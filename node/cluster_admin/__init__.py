"""Administration of the cluster: bootstrap, joining, leaving, removing members, and disaster recovery."""
