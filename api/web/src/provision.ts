/** The decisions behind the dialogs that create pools and networks, and that enable clustering. */

import type { Config, FreeInterface, StorageDriver } from "./api/types";

/** A pool's or network's own configuration on each member. A standalone server is the only one, named "". */
export type PerMember = [member: string, config: Config][];

export interface Step {
  target?: string;
  config: Config;
}

/** Return the POST requests that create a pool or network. If one member has keys of its own, all need a definition. */
export function creationSteps(shared: Config, members: PerMember): Step[] {
  if (members.length === 1 && members[0][0] === "") return [{ config: { ...members[0][1], ...shared } }];
  const isDefined = members.some(([, config]) => Object.keys(config).length > 0);
  return [...(isDefined ? members.map(([target, config]) => ({ target, config })) : []), { config: shared }];
}

export const filled = (config: Config): Config =>
  Object.fromEntries(Object.entries(config).filter(([, value]) => value));

/** The choices for a pool's place on a member, besides the path of a disk. */
export const OWN = "own";
export const EXISTING = "existing";
export const isDisk = (place: string) => place.startsWith("/");

/** Return a pool's keys on one member. `detail` is the size in GiB of a loop file, or the name of existing storage. */
export function poolConfig(place: string, detail: string): Config {
  if (place === OWN) return filled({ size: detail && `${detail}GiB` });
  return { source: isDisk(place) ? place : detail };
}

/** Return the key that keeps a host's disk from filling up under a loop file. Beside disks, it is for later members. */
export function preallocation(driver: Pick<StorageDriver, "preallocates">, places: string[]): Config {
  const isNew = places.some((place) => place !== EXISTING);
  return isNew && driver.preallocates ? { "source.preallocate": "true" } : {};
}

/** Return the interfaces for a type of network. A bridge or an instance would take the host's addresses away. */
export function usableInterfaces(type: string, all: FreeInterface[]): FreeInterface[] {
  return type === "macvlan" ? all : all.filter((link) => !link.addresses.length && link.type !== "bridge");
}

export interface Addressing {
  /** The gateway in CIDR notation, or "" for an unused subnet. */
  ipv4: string;
  hasIpv6: boolean;
  hasNat: boolean;
}

export function addressConfig({ ipv4, hasIpv6, hasNat }: Addressing): Config {
  const nat = String(hasNat);
  return filled({
    "ipv4.address": ipv4,
    "ipv4.nat": nat,
    ...(hasIpv6 ? { "ipv6.nat": nat } : { "ipv6.address": "none" }),
  });
}

/** Return the addresses at which other members may reach a server. The one that the browser uses comes first. */
export function memberAddresses(listening: string[], host: string): string[] {
  const usable = listening.filter((address) => !/^(127\.|\[::1?\]|\[fe80|0\.0\.0\.0|:)/.test(address));
  return [...usable.filter((address) => address === host), ...usable.filter((address) => address !== host)];
}

/** Say what the removal of a member leaves of the quorum, given the number of members before it. */
export function remainingRedundancy(members: number): string {
  if (members > 3) return "";
  return members === 3
    ? "Two members remain. Failover needs three members. With two, the loss of one member can also cost the quorum."
    : "One member remains.";
}
