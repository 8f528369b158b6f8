"""Host networking: managed bridges with their addresses, dnsmasq and firewall rules, and interface queries."""
