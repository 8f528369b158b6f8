"""An instance's data on this member: its root volume, and the sources from which that is filled."""
