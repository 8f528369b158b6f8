"""SFTP: OpenSSH's `sftp-server` for a container's files, and a client for those of a virtual machine."""
