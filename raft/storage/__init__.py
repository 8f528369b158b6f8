"""Durable Raft state: the write-ahead log, snapshots and compaction."""
