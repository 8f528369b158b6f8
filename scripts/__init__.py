"""The commands that a contributor types. `checks/` has the longer checks, and `lib/` their helpers."""
