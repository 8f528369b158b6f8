"""The fork server, a helper process that makes all calls to liblxc."""
