"""Off-site backups with restic: targets, schedules, restores and disaster recovery (doc/offsite-backups.md)."""
