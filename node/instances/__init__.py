"""Instances: database records, configuration validation, and operations on this cluster member."""
