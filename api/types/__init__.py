"""Request and response body types of the API, with one module per resource type."""
