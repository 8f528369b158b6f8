"""OCI images, and the application containers that run them."""
