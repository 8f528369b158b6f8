/** Facts that are derived from an instance's record in the API. */

import type { Image, Instance } from "./api/types";
import { isTrue } from "./rights";

export const isActive = (instance: Instance) => ["Running", "Ready", "Frozen"].includes(instance.status);
export const isRestarting = (instance: Instance) => instance.status !== "Error" && !!instance.failure?.is_restarting;
/** A stop also ends the restarts of an instance, and the warning about a protected one that is down. */
export const isStoppable = (instance: Instance) =>
  isActive(instance) ||
  isRestarting(instance) ||
  (instance.status === "Stopped" && !!instance.failure && isTrue(instance.expanded_config["cluster.failover"]));
export const statusOf = (instance: Instance) => (isRestarting(instance) ? "Restarting" : instance.status);
export const isVm = ({ type }: Instance | Image) => type === "virtual-machine";
export const typeLabel = (object: Instance | Image) => (isVm(object) ? "Virtual machine" : "Container");
