"""Profiles: named sets of configuration and devices that containers inherit."""
