"""The release check: its parts, their results, its summary and its command line."""
