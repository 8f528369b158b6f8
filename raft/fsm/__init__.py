"""The replicated state machine: a key-value store with optimistic transactions."""
