"""In-process Raft clusters and the deterministic simulator."""
