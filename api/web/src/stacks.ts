/** Grouping instances into stacks, and what follows for a stack from its instances. */

import { path, query } from "./api/client";
import type { Instance } from "./api/types";

interface InStack {
  project: string;
  stack?: string;
}

/** Return a key that is the same for all instances of one stack, and "" for an instance in no stack. */
export const stackKeyOf = ({ project, stack }: InStack) => (stack ? `${project}/${stack}` : "");

/** Return the link to the page of an instance's stack. */
export const stackLink = ({ project, stack = "" }: InStack) =>
  query(path`/stacks/${stack}`, { project: project === "default" ? undefined : project });

/** Return the rows with the same key together, in the order of their first rows. A row whose key is "" stays alone. */
export function groupBy<T>(rows: T[], keyOf: (row: T) => string): T[][] {
  const groups = new Map<string | number, T[]>();
  rows.forEach((row, index) => {
    const key = keyOf(row) || index;
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key)!.push(row);
  });
  return [...groups.values()];
}

/** Return the instances of a stack without its one-off containers, unless it has nothing else. */
export function servicesOf(instances: Instance[]): Instance[] {
  const services = instances.filter((instance) => !instance.ephemeral);
  return services.length ? services : instances;
}

/** Return the conditions of Compose's `depends_on`, by the names of the services that an instance waits for. */
function dependenciesOf({ config }: Instance): [service: string, condition: unknown][] {
  try {
    const recorded: Record<string, unknown[]> = JSON.parse(config["user.compose.depends_on"] || "{}");
    return Object.entries(recorded).map(([service, [condition]]) => [service, condition]);
  } catch {
    return []; // Anybody who may edit the instance can write anything into a user key.
  }
}

/** Return whether another instance of `stack` waits for `instance` with this condition of Compose. */
export function isAwaited(instance: Instance, stack: Instance[], condition: string): boolean {
  const name = instance.config["user.compose.service"];
  return stack.flatMap(dependenciesOf).some(([service, wanted]) => service === name && wanted === condition);
}

/** Return whether an instance is a job, such as a database migration, that has succeeded and is meant to be stopped. */
export function isFinishedJob(instance: Instance, stack: Instance[]): boolean {
  return (
    instance.status === "Stopped" &&
    instance.config["volatile.last_state.exit_status"] === "0" &&
    isAwaited(instance, stack, "service_completed_successfully")
  );
}

const isRunning = ({ status }: Instance) => status === "Running" || status === "Ready";

/**
 * Sum up the instances of a stack.
 *
 * @param healthOf Gives the status of an instance's health check, or "" if it has none.
 * @returns A state for `Badge`, and a text such as "2 of 3 running". Neither counts one-off containers or finished jobs.
 */
export function stackState(instances: Instance[], healthOf: (instance: Instance) => string = () => "") {
  const services = servicesOf(instances).filter((instance) => !isFinishedJob(instance, instances));
  const running = services.filter(isRunning);
  const healths = running.map((instance) => healthOf(instance).toLowerCase());
  const text = `${running.length} of ${services.length} running`;
  if (services.some(({ status }) => status === "Error")) return { status: "Error", text: "" };
  if (services.some(({ failure }) => failure?.is_restarting)) return { status: "Restarting", text };
  if (healths.includes("unhealthy")) return { status: "Unhealthy", text };
  if (!running.length) {
    if (services.some(({ failure }) => failure)) return { status: "Down", text };
    return { status: services.some(({ status }) => status === "Frozen") ? "Frozen" : "Stopped", text };
  }
  if (running.length < services.length) return { status: "Degraded", text };
  return { status: healths.includes("starting") ? "Starting" : "Running", text };
}

/** Return the instances in the order in which the daemon starts or stops them: the highest priority first. */
export function inOrder(instances: Instance[], action: "start" | "stop"): Instance[] {
  const priority = (instance: Instance, key: string) => Number(instance.expanded_config[key]) || 0;
  const starts = [...instances].sort(
    (a, b) => priority(b, "boot.autostart.priority") - priority(a, "boot.autostart.priority"),
  );
  if (action === "start") return starts;
  return starts.reverse().sort((a, b) => priority(b, "boot.stop.priority") - priority(a, "boot.stop.priority"));
}
