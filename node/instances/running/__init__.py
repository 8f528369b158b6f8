"""Start, live-update and monitor the running containers on this member."""
