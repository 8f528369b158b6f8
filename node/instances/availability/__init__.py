"""What every start and update must know about failover: the policy, its records and the lease."""
