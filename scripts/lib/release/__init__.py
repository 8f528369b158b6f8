"""The release check: its parts, their records and its command line."""
