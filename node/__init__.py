"""Logic of a cluster member, which connects the replicated database to the host drivers."""
