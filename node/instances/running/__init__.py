"""Start, live-update and monitor the running instances on this member."""
