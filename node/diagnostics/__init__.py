"""The diagnostic checks behind `lxd-node doctor` and the warnings API."""
