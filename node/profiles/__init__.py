"""Profiles: named sets of configuration and devices that instances inherit."""
