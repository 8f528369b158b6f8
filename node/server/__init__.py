"""Server-level services: configuration changes, listeners, certificates and the data for GET /1.0."""
