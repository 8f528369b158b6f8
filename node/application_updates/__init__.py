"""Updates of application containers to the current image of their tag."""
