"""Export and import of instance backup tarballs."""
