"""The LXC driver: configure, start and stop containers, run commands in them, and access their state and files.

The daemon never imports `lxc`, whose calls hold the GIL and can hang. A separate fork server makes those calls.
"""
