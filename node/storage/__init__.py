"""Storage pools and volumes: database records, validation, and their state on this member."""
