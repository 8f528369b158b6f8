"""HTTP and websocket connections to cluster members, clients and remote servers."""
