"""Proxy devices: the forwarding process and the NAT rules."""
