"""TLS streams, key pairs and certificate checks."""
