"""Test harness, also used by the demo: network namespaces, daemon processes and clients."""
