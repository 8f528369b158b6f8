"""LXD's migration protocol, which transfers instances and volumes between servers over websockets."""
