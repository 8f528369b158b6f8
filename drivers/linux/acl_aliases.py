"""Options that make tar, rsync and cp copy extended attributes, except for the aliases of ACLs on XFS.

XFS shows each ACL a second time, as a `trusted` attribute. Another file system would store that alias as ordinary data,
which neither `setfacl` nor an ID shift updates. A later copy to XFS would then bring the old ACL back.
"""

_PATTERN = "trusted.SGI_ACL_*"
TAR_ATTRIBUTES = ("--acls", "--xattrs", "--xattrs-include=*", f"--xattrs-exclude={_PATTERN}")
"""The options with which tar stores or extracts ACLs and all other attributes."""
RSYNC_FILTER = f"--filter=-x {_PATTERN}"
"""Like any filter for attributes, this also turns off rsync's default rule, which skips `system.*`."""
XATTR_CONF = f"{_PATTERN} skip\n".encode()
"""The contents of /etc/xattr.conf for cp. The host's own file would skip other attributes too."""
