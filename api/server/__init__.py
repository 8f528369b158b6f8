"""The listeners and the HTTP/1.1 and websocket server below the Quart application."""
