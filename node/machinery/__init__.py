"""General machinery of the daemon, such as locks, tasks, sagas and the work queue. It reads no database record."""
