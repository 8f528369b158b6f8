"""An interpreter for image templates, compatible with pongo2 4.0.2 as used by LXD 5.0.2, without its HTML features.

Templates come from untrusted images and are rendered by the daemon. They cannot read files or reach Python attributes,
and their time, memory and output are limited. doc/cloud-init.md lists the tags and filters."""
