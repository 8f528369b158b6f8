"""Typed access to the replicated cluster database."""
