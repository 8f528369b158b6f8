/** What the home page says about an instance's health, protection and backups. */

import type { BackupSubject, Instance } from "./api/types";
import * as format from "./format";
import { isTrue } from "./rights";

export const idOf = ({ project, name }: { project: string; name: string }) => `${project}/${name}`;
export const wantsFailover = (one: Pick<Instance, "expanded_config">) =>
  isTrue(one.expanded_config["cluster.failover"]);

/** Return whether an instance may have a health check, of its own or from its OCI image. */
export function mayHaveCheck({ expanded_config: config }: Pick<Instance, "expanded_config">): boolean {
  return config["image.type"] === "oci" || ["command", "http", "tcp"].some((key) => `healthcheck.${key}` in config);
}

/** The worst first. */
const BACKUP_STATES = ["Failed", "Suspect", "Overdue", "Unscheduled", "Pending", "OK", "Excluded"];

export interface BackupSummary {
  /** The worst state on any target, or "" if there is no target. */
  status: string;
  /** Seconds since the newest backup. */
  age?: number;
  text: string;
}

/** Sum up the backups of one instance on all targets. `now` is in milliseconds. */
export function backupOf(
  subjects: Pick<BackupSubject, "status" | "target" | "last_backup_at">[],
  now: number,
): BackupSummary {
  const states: string[] = subjects.filter((one) => one.target).map((one) => one.status);
  const status = BACKUP_STATES.find((one) => states.includes(one)) ?? "";
  const times = subjects.flatMap((one) => (one.last_backup_at ? [Date.parse(one.last_backup_at)] : []));
  if (!times.length) return { status, text: "Never" };
  const age = (now - Math.max(...times)) / 1000;
  return { status, age, text: `${format.duration(age)} ago` };
}
