"""Code shared by networks and storage pools, which have one cluster-wide record with per-member state."""
