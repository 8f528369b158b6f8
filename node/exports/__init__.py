"""Export and import of container backup tarballs."""
