"""The Raft protocol without I/O: elections, replication, reads and membership changes."""
