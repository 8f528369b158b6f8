"""Replicated, durable, linearizable key-value store based on Raft. Independent of LXD and of the host."""
