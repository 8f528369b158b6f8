"""Authentication of clients and cluster members."""
