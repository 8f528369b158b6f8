"""Background operations and the event stream that reports on them."""
