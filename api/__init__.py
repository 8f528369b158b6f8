"""The LXD REST API: decodes HTTP requests, calls the daemon's services, and renders results and errors."""
