"""Read, unpack and pack container images, and render their templates."""
