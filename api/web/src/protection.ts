/** The keys of an instance's protection. The server decides what protecting an instance does. */

import type { Config } from "./api/types";

export const FAILOVER = "cluster.failover";
export const SCHEDULE = "backups.schedule";
export const LOCK = "security.protection.delete";
export const THRESHOLD = "cluster.healing_threshold";
export const SCHEDULES: Config = { "@hourly": "Hourly", "@daily": "Daily", "@weekly": "Weekly", "@never": "Never" };

/** Return the message of a backup's status, except for a missing schedule: that names a command, and the UI has forms. */
export const explanationOf = ({ status, target, message }: { status: string; target: string; message: string }) =>
  status === "Unscheduled" && target ? "" : message;
