"""Python modules behind the scripts in this directory."""
