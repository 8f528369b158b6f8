/** What failover and backups need, and which keys set them. The server has the last word. */

import type { Config, Devices, Instance, Pool, StorageDriver, Volume } from "./api/types";
import { isTrue } from "./rights";
import { permits } from "./instanceConfig";

export const FAILOVER = "cluster.failover";
export const SCHEDULE = "backups.schedule";
export const KEEP = "security.protection.delete";
export const THRESHOLD = "cluster.healing_threshold";
export const SCHEDULES: Config = { "@hourly": "Hourly", "@daily": "Daily", "@weekly": "Weekly", "@never": "Never" };

/** A missing prerequisite. `remedy` names the button or link that leads to it. */
export interface Problem {
  text: string;
  remedy?: "members" | "threshold" | "targets";
}

/** What is known about the cluster. `server` and `hasTarget` are undefined if the user cannot know them. */
export interface Prerequisites {
  members: number;
  pools: Pick<Pool, "name" | "driver">[];
  drivers: Pick<StorageDriver, "name" | "shared" | "replicated">[];
  server?: Config;
  project?: Config;
  hasTarget?: boolean;
}

/** Return why instances with these devices could not fail over. */
export function failoverProblems({ members, pools, drivers, server }: Prerequisites, devices: Devices[]): Problem[] {
  const problems: Problem[] = [];
  if (members < 3)
    problems.push({ text: "Failover needs a cluster of three members. One can be a witness.", remedy: "members" });
  else if (server && !Number(server[THRESHOLD]))
    problems.push({ text: "Failover is switched off for the cluster.", remedy: "threshold" });
  const all = devices.flatMap((one) => Object.values(one));
  const suitable = drivers.filter((driver) => driver.shared || driver.replicated).map((driver) => driver.name);
  const fit = pools.find((pool) => suitable.includes(pool.driver));
  const advice = fit ? `Use the pool ${fit.name} instead.` : "That needs a pool on btrfs, ZFS or Ceph.";
  for (const { name, driver } of pools) {
    if (!suitable.includes(driver) && all.some((device) => device.pool === name))
      problems.push({ text: `The pool ${name} cannot be replicated. ${advice}` });
  }
  for (const { type, source } of all) {
    if (type === "disk" && source?.startsWith("/"))
      problems.push({ text: `${source} is on one host only. Use a volume instead.` });
  }
  return problems;
}

export function backupProblems({ project, hasTarget }: Prerequisites): Problem[] {
  if (!permits(project, "backups")) return [{ text: "This project may not schedule backups. Ask an administrator." }];
  return hasTarget === false ? [{ text: "There is no backup target.", remedy: "targets" }] : [];
}

export const isScheduled = (schedule = "") => !["", "@never"].includes(schedule);

/** Throw an error with all problems, if there are any. */
export function refuse(problems: Problem[]): void {
  if (problems.length) throw new Error(["Nothing was changed.", ...problems.map((one) => one.text)].join(" "));
}

/** Return the sorted instances of a project that use one of the `first` volumes, or share one with those that do. */
export function groupOf(first: Volume[], all: Volume[], { pools, drivers }: Prerequisites, project: string): string[] {
  const shared = drivers.filter((driver) => driver.shared).map((driver) => driver.name);
  const usersOf = (volume: Volume) => {
    if (pools.some((pool) => pool.name === volume.pool && shared.includes(pool.driver))) return [];
    return volume.used_by.flatMap((url) => instanceAt(url, project) ?? []);
  };
  const group = new Set(first.flatMap(usersOf));
  const users = all.map(usersOf);
  // The loop also visits the names that it adds.
  for (const name of group)
    users
      .filter((names) => names.includes(name))
      .flat()
      .forEach((one) => group.add(one));
  return [...group].sort();
}

/** Return the name of the instance at a URL of the API, if that is one of `project`. */
export function instanceAt(url: string, project: string): string | undefined {
  const [, name, parameters] = /^\/1\.0\/instances\/([^/?]+)(\?.*)?$/.exec(url) ?? [];
  const isOwn = (new URLSearchParams(parameters).get("project") ?? "default") === project;
  return name && isOwn ? decodeURIComponent(name) : undefined;
}

/** The dialog's values. An empty `schedule` is inherited. */
export interface Choice {
  failover: boolean;
  schedule: string;
  keep: boolean;
}

type Configured = Pick<Instance, "config" | "expanded_config">;

/** Return the keys to change on each instance of a group. The dialog is that of the first. */
export function protectionKeys(group: Configured[], { failover, schedule, keep }: Choice): Config[] {
  const [first] = group;
  const isRescheduled = schedule !== (first.config[SCHEDULE] ?? "");
  const hasFailover = (one: Configured) => isTrue(one.expanded_config[FAILOVER]);
  return group.map((one) => {
    const keys: Config = {};
    if (hasFailover(one) !== failover && (failover || hasFailover(first))) keys[FAILOVER] = String(failover);
    const follows = isRescheduled || (isScheduled(schedule) && !one.expanded_config[SCHEDULE]);
    if (follows && schedule !== (one.config[SCHEDULE] ?? "")) keys[SCHEDULE] = schedule;
    if (one === first && isTrue(one.expanded_config[KEEP]) !== keep) keys[KEEP] = String(keep);
    return keys;
  });
}

/** Return the message of a backup's status, except for a missing schedule: that names a command, and the UI has forms. */
export const explanationOf = ({ status, target, message }: { status: string; target: string; message: string }) =>
  status === "Unscheduled" && target ? "" : message;
