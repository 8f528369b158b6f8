"""LXD's migration protocol, which transfers containers and volumes between servers over websockets."""
