"""Images: database records, aliases, local files, and transfers between members and servers."""
