/** Translate between the keys for an instance's restarts and health check, and what the forms and pages show. */

import type { Config } from "./api/types";
import { isTrue } from "./rights";

export const RESTART = "boot.autorestart";
const SWITCH = "healthcheck";
const INTERVAL = "healthcheck.interval";
export const PROBES = ["http", "tcp", "command"] as const;
type Probe = (typeof PROBES)[number];

/** The fields of the form. An empty `restart`, `check` or `interval` leaves the choice to the profiles or the image. */
export interface Supervision extends Record<Probe, string> {
  restart: string;
  /** Which of the probes apply. The form keeps the text of the others, in case the user returns to them. */
  check: "" | Probe | "several" | "off";
  interval: string;
}

const isOff = (config: Config) => !!config[SWITCH] && !isTrue(config[SWITCH]);
export const probeKey = (probe: Probe) => `healthcheck.${probe}`;

/** Return the fields for an instance's own keys. */
export function supervisionOf(config: Config): Supervision {
  const probes = PROBES.filter((probe) => config[probeKey(probe)]);
  const [http, tcp, command] = PROBES.map((probe) => config[probeKey(probe)] ?? "");
  const check = isOff(config) ? "off" : probes.length > 1 ? "several" : (probes[0] ?? "");
  return { restart: config[RESTART] ?? "", check, http, tcp, command, interval: config[INTERVAL] ?? "" };
}

/** Return the keys for the fields, with "" for each key to remove. `inherited` are the keys of the profiles. */
export function supervisionKeys(fields: Supervision, inherited: Config): Config {
  const { check } = fields;
  const keys = { [RESTART]: fields.restart };
  // The probes are kept, so that the check can be switched on again.
  if (check === "off") return { ...keys, [SWITCH]: "false" };
  const probes = PROBES.map((probe) => [
    probeKey(probe),
    [probe, "several"].includes(check) ? fields[probe].trim() : "",
  ]);
  return {
    ...keys,
    ...Object.fromEntries(probes),
    [SWITCH]: check && isOff(inherited) ? "true" : "",
    [INTERVAL]: fields.interval.trim(),
  };
}

/** Return only the keys that the user's edit changes, so that the others stay exactly as they are in `own`. */
export function changedKeys(own: Config, fields: Supervision, inherited: Config): Config {
  const before = supervisionKeys(supervisionOf(own), inherited);
  return Object.fromEntries(
    Object.entries(supervisionKeys(fields, inherited)).filter(([key, value]) => value !== before[key]),
  );
}

/** Describe a value of `boot.autorestart`. */
export function describeRestart(value: string): string {
  const [policy, limit] = value.split(":");
  if (policy !== "on-failure") return isTrue(value) ? "Whenever it stops by itself" : "Never";
  return limit ? `After a crash, at most ${limit === "1" ? "once" : `${limit} times`} in a row` : "After a crash";
}

/** Describe the health check that some keys set, or return "". A command is left out, because it can have a password. */
export function describeCheck(config: Config): string {
  if (isOff(config)) return "Off";
  const { http, tcp, command, interval } = supervisionOf(config);
  const [, port, path] = /^([^/]*)(.*)$/.exec(http)!;
  const probes = [http && `GET ${path || "/"} on port ${port}`, tcp && `TCP port ${tcp}`, command && "Command"];
  const text = probes.filter(Boolean).join(", ");
  return text && interval ? `${text}, every ${interval === "1" ? "second" : `${interval} seconds`}` : text;
}
