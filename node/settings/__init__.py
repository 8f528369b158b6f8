"""Server configuration: keys, validation and effective values."""
