"""Network interface devices."""
