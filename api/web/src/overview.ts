/** What the home page says about an instance's health, protection and backups. */

import type { BackupSubject, Instance } from "./api/types";
import * as format from "./format";
import { isTrue } from "./rights";
import { toneOf } from "./states";

export const idOf = ({ project, name }: { project: string; name: string }) => `${project}/${name}`;
export const wantsFailover = (instance: Pick<Instance, "expanded_config">) =>
  isTrue(instance.expanded_config["cluster.failover"]);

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

type Subject = Pick<BackupSubject, "status" | "target" | "last_backup_at">;

/**
 * Sum up the backups of some instances. They are as old as those of the instance that was backed up longest ago.
 *
 * @param instances For each instance, its backups on all targets.
 * @param now The present time in milliseconds.
 */
export function backupOf(instances: Subject[][], now: number): BackupSummary {
  const states: string[] = instances.flat().flatMap((subject) => (subject.target ? [subject.status] : []));
  const status = BACKUP_STATES.find((state) => states.includes(state)) ?? "";
  const included = instances.filter((subjects) => subjects.some((subject) => subject.status !== "Excluded"));
  const newest = (subjects: Subject[]) =>
    Math.max(0, ...subjects.map((own) => Date.parse(own.last_backup_at ?? "") || 0));
  const time = Math.min(...(included.length ? included : instances).map(newest));
  if (!time) return { status, text: "Never" };
  const age = (now - time) / 1000;
  return { status, age, text: format.ago(age) };
}

/** Return the failover status of a stack from those of its instances. "" means that failover is off. */
export function worstFailover(states: string[]): string {
  return states.find((state) => toneOf(state) === "bad") ?? states.find((state) => state !== "Protected") ?? states[0];
}
