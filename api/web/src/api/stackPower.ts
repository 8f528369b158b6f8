/** Starting and stopping the services of a stack one after the other, as `lxd-node compose` does. */

import { inOrder, isAwaited } from "../stacks";
import { call, get, query } from "./client";
import { messageOf } from "./live";
import { readInstance, setPower } from "./steps";
import type { Instance, InstanceState } from "./types";
import * as urls from "./urls";

const POLL_MS = 1000;
/** Seconds that Docker gives a service to shut down. */
const DEFAULT_GRACE = 10;

const stateUrl = ({ name, project }: Instance) => query(urls.instances.state(name), { project });
const readState = async (instance: Instance) => (await get<InstanceState>(stateUrl(instance))).data;

/** Wait until `isDone` gives true. The result of a health check causes no event. */
async function until(isDone: () => Promise<boolean>): Promise<void> {
  while (!(await isDone())) await new Promise((resolve) => setTimeout(resolve, POLL_MS));
}

async function isHealthy(instance: Instance): Promise<boolean> {
  const { status, health } = await readState(instance);
  if (status === "Stopped") throw new Error("The service stopped before it became healthy. See its logs");
  if (health?.status === "unhealthy") throw new Error("The service is unhealthy. See its logs");
  return !health || health.status === "healthy";
}

async function hasSucceeded(job: Instance): Promise<boolean> {
  const { status, failure, config } = await readInstance(job);
  // The exit status outlasts a start, and is replaced a moment after the instance shows as stopped.
  const hasEnded = failure ? !failure.is_restarting : config["volatile.last_state.power"] === "STOPPED";
  if (status !== "Stopped" || !hasEnded) return false;
  if (config["volatile.last_state.exit_status"] !== "0") throw new Error("The job has failed. See its logs");
  return true;
}

async function start(instance: Instance, stack: Instance[]): Promise<void> {
  const { status } = await readState(instance);
  if (status === "Stopped") await setPower(instance, "start");
  if (status === "Frozen") await call("PUT", stateUrl(instance), { action: "unfreeze" });
  if (isAwaited(instance, stack, "service_completed_successfully")) await until(() => hasSucceeded(instance));
  else if (isAwaited(instance, stack, "service_healthy")) await until(() => isHealthy(instance));
}

async function stop(instance: Instance, force: boolean): Promise<void> {
  if (force || !instance.config["user.compose.service"]) return void (await setPower(instance, "stop", force));
  // Many applications ignore their stop signal, and Compose files count on the kill that follows.
  const timeout = Math.max(Number(instance.config["user.compose.stop_grace_period"] ?? DEFAULT_GRACE) || 0, 1);
  try {
    await call("PUT", stateUrl(instance), { action: "stop", timeout });
  } catch {
    const { status, failure } = await readInstance(instance);
    if (status !== "Stopped" || failure?.is_restarting) await setPower(instance, "stop", true);
  }
}

/** Return a handler that throws an error again, with the name of the instance that it concerns. */
export const named = (instance: Instance) => (error: unknown) => {
  throw new Error(`${instance.name}: ${messageOf(error)}`);
};

/**
 * Start, stop or restart some services of a stack. The first failure ends that, because the next service may need the
 * failed one.
 *
 * @param stack All instances of the stack, which have the conditions of `depends_on`.
 */
export async function changePower(action: string, services: Instance[], stack: Instance[], force: boolean) {
  if (action !== "start")
    for (const instance of inOrder(services, "stop")) await stop(instance, force).catch(named(instance));
  if (action !== "stop")
    for (const instance of inOrder(services, "start")) await start(instance, stack).catch(named(instance));
}
