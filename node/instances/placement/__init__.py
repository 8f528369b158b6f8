"""Choose the cluster member for an instance (doc/clustering.md, "Placement")."""
