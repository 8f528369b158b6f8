"""Register instances as MAAS devices so that MAAS allocates their addresses (`maas.subnet.*` NIC keys)."""
