"""HTTP and websocket connections to cluster members and remote servers."""
