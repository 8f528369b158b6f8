/** Translate between an instance's keys and devices and what its forms show: sizes, volumes, ports and variables. */

import type { Config, Devices, Instance, Metadata, Named, Volume } from "./api/types";
import { isTrue } from "./rights";

export type Profile = Named & { devices: Devices };
export type Workload = "container" | "application" | "vm";

export const workloadOf = ({ type, config }: Pick<Instance, "type" | "config">): Workload =>
  type === "virtual-machine" ? "vm" : config["image.type"] === "oci" ? "application" : "container";

/** Return the values of a device's `type`. Entities without that key, such as "device-nic-bridged", are variants. */
export const deviceTypes = (configs: Metadata["configs"]): string[] =>
  Object.entries(configs)
    .filter(([, groups]) => groups["device-conf"]?.keys.some((entry) => "type" in entry))
    .map(([entity]) => entity.replace("device-", ""));

/** Return whether a project's restrictions permit what its key `restricted.FEATURE` governs. */
export const permits = (project: Config | undefined, feature: string) =>
  !isTrue(project?.restricted) || project?.[`restricted.${feature}`] === "allow";

/** Say which profile an instance's key or device comes from, or return "". `profiles` are those that the user may read. */
export function originOf(instance: Instance, profiles: Profile[], part: "config" | "devices", name: string): string {
  if (Object.hasOwn(instance[part], name) || !Object.hasOwn(instance[`expanded_${part}`], name)) return "";
  const has = (wanted: string) =>
    profiles.some((profile) => profile.name === wanted && Object.hasOwn(profile[part], name));
  const profile = instance.profiles.findLast(has);
  return profile ? `From profile ${profile}` : "From a profile";
}

/** Return the keys that the profiles with these names set together. */
export const inheritedConfig = (profiles: Profile[], names: string[]): Config =>
  Object.assign({}, ...names.map((name) => profiles.find((profile) => profile.name === name)?.config));

export const UNITS = ["MiB", "GiB", "TiB"];

/** Split a size such as `10GiB` or `50%` into its number and unit. */
export function splitSize(size: string): [number: string, unit: string] {
  const [, number, unit] = /^([\d.]*)\s*(.*)$/.exec(size)!;
  return [number, unit || (number ? "B" : "GiB")];
}

/** Return a size as the server accepts it, which is without a fraction. */
export function joinSize(number: string, unit: string): string {
  if (!number) return "";
  if (Number.isInteger(Number(number)) || !UNITS.includes(unit)) return `${Number(number)}${unit}`;
  return `${Math.round(Number(number) * 1024 ** UNITS.indexOf(unit))}MiB`;
}

export const showSize = (size = "") => size && splitSize(size).join(" ");

/** Return `wanted`, with a number if that name is taken. */
export function freeName(wanted: string, taken: string[]): string {
  let name = wanted;
  for (let number = 2; taken.includes(name); number++) name = `${wanted}-${number}`;
  return name;
}

/** Return `text` with only the characters that suit the names of devices and volumes. */
export const plainName = (text: string) => text.replace(/[^A-Za-z0-9]+/g, "-").replace(/^-|-$/g, "");

/** Return the name of the custom volume that a device attaches, or "". */
export function volumeName({ type, pool, source }: Config): string {
  if (type !== "disk" || !pool || !source) return "";
  return source.replace(/^custom\//, "").split("/")[0];
}

/** Return the member that has a volume, or "" if it is shared or the server is standalone. */
export const memberOf = ({ location }: { location: string }) => (location === "none" ? "" : location);

/** Return the custom volumes of a name. Each member can have one. */
export const namesakes = (volumes: Volume[], pool: string, name: string) =>
  volumes.filter((volume) => volume.type === "custom" && volume.pool === pool && volume.name === name);

export const isOn = (volume: Volume, member: string) => !member || ["", member].includes(memberOf(volume));

/**
 * A volume's row in a form. Without a `name`, the volume is named after its instance and path. An empty `pool` means
 * the pool of the root disk.
 */
export interface VolumeRow {
  path: string;
  name: string;
  pool: string;
  size: string;
}

/** A volume to attach. With `create`, it is created first by a request with that body. */
export interface Attachment {
  pool: string;
  name: string;
  device: Config;
  create?: { name: string; content_type: string; config: Config };
}

/**
 * The instance that gets the volumes of a form, and the `volumes` that exist already. `pool` is the pool of its root
 * disk, and `member` is "" until a member is chosen.
 */
export interface VolumeContext {
  instance: string;
  workload: Workload;
  pool: string;
  member: string;
  volumes: Volume[];
}

/** Return the name for a volume that the user has not named. The name is unused, so no old data gets attached. */
export function defaultVolumeName({ path }: VolumeRow, { instance, volumes }: VolumeContext): string {
  const taken = volumes.map((volume) => volume.name);
  return freeName(plainName(`${instance}-${plainName(path) || "disk"}`), taken);
}

/** Return the attachments for rows, or throw an error that says what to correct. */
export function attachmentsOf(rows: VolumeRow[], context: VolumeContext): Attachment[] {
  const result: Attachment[] = [];
  for (const row of rows) {
    const path = row.path.trim();
    const pool = row.pool || context.pool;
    const taken = result.map((attachment) => attachment.name);
    const name = row.name.trim() || freeName(defaultVolumeName(row, context), taken);
    if ((path || context.workload !== "vm") && !/^\/+[^/]/.test(path))
      throw new Error(`Cannot mount a volume at "${path}". Use a path such as /data`);
    if (!pool) throw new Error(`Choose a storage pool for the volume ${name}`);
    const existing = namesakes(context.volumes, pool, name);
    if (existing.length && !existing.some((volume) => isOn(volume, context.member)))
      throw new Error(`The volume ${name} is on ${existing[0].location}, not on ${context.member}. Use another name`);
    const isNew =
      !existing.length && !result.some((attachment) => attachment.pool === pool && attachment.name === name);
    const config: Config = row.size ? { size: row.size } : {};
    const create = isNew ? { name, content_type: path ? "filesystem" : "block", config } : undefined;
    result.push({ pool, name, device: { type: "disk", pool, source: name, ...(path && { path }) }, create });
  }
  return result;
}

/** A published port or range. `host` defaults to the same port, and an empty `address` means all addresses. */
export interface PortRow {
  port: string;
  host: string;
  protocol: string;
  address: string;
}

function countPorts(text: string): number {
  const [, first, last = first] = /^(\d+)(?:-(\d+))?$/.exec(text) ?? [];
  if (!(0 < +first && +first <= +last && +last < 65536))
    throw new Error(`Invalid port "${text}". Use a number from 1 to 65535, or a range such as 8000-8009`);
  return +last - +first + 1;
}

/** Return the proxy device for a row, or throw an error that says what to correct. */
export function portDevice(row: PortRow, workload: Workload): Config {
  const port = row.port.trim();
  const host = row.host.trim() || port;
  const address = row.address.trim() || "0.0.0.0";
  if (countPorts(port) !== countPorts(host))
    throw new Error(`Cannot publish ${port} on ${host}. Both ranges need the same number of ports`);
  // The wildcard stands for the instance's own address. Many applications trust a client from 127.0.0.1.
  const inside = workload === "container" ? "127.0.0.1" : "0.0.0.0";
  return {
    type: "proxy",
    listen: `${row.protocol}:${address.includes(":") ? `[${address}]` : address}:${host}`,
    connect: `${row.protocol}:${inside}:${port}`,
    ...(workload === "vm" && { nat: "true" }),
    ...(workload === "application" && !/^127\.|:/.test(address) && { keep_source: "ipv4" }),
  };
}

/** Return the row for a proxy device, unless it does more than publish a port or range. */
export function portRow({ listen = "", connect = "", bind = "host" }: Config): PortRow | undefined {
  const [outer, inner] = [listen, connect].map((text) => /^(tcp|udp):\[?(.*?)\]?:([\d-]+)$/.exec(text));
  if (!outer || !inner || outer[1] !== inner[1] || bind !== "host") return undefined;
  return { protocol: outer[1], address: outer[2] === "0.0.0.0" ? "" : outer[2], host: outer[3], port: inner[3] };
}

/** Name the new disk and proxy devices. Throw an error if a path or port is used twice, also by a `present` device. */
export function named(added: Config[], present: Devices): Devices {
  const result: Devices = {};
  const placeOf = (device: Config) => device.listen ?? device.path;
  for (const device of added) {
    const all = { ...present, ...result };
    const place = placeOf(device);
    if (place && Object.values(all).some((other) => placeOf(other) === place))
      throw new Error(`${place} is used twice. Use each port and each path only once`);
    const wanted = plainName(device.listen?.replace(/:.*:/, "-") ?? device.source.slice(-24)) || "disk";
    result[freeName(wanted, Object.keys(all))] = device;
  }
  return result;
}

export interface VariableRow {
  name: string;
  value: string;
}

const VARIABLE = "environment.";
/** The API takes an empty value for the removal of a key, so this key lists the empty variables. */
const EMPTY_VARIABLES = "oci.empty_variables";

export function variableRows(config: Config): VariableRow[] {
  const rows = Object.entries(config)
    .filter(([key]) => key.startsWith(VARIABLE))
    .map(([key, value]) => ({ name: key.slice(VARIABLE.length), value }));
  const empty = (config[EMPTY_VARIABLES] ?? "").split(" ").filter((name) => name && !config[VARIABLE + name]);
  return [...rows, ...empty.map((name) => ({ name, value: "" }))];
}

/** Return the keys for variables, with "" for those of `old` that are to be removed. */
export function variableKeys(rows: VariableRow[], workload: Workload, old: Config = {}): Config {
  const removed = Object.keys(old).filter((key) => key.startsWith(VARIABLE) || key === EMPTY_VARIABLES);
  const keys: Config = Object.fromEntries(removed.map((key) => [key, ""]));
  const seen = new Set<string>();
  for (const row of rows) {
    const name = row.name.trim();
    if (!/^[^=\s'"\\]+$/.test(name)) throw new Error(`"${name}" is not the name of a variable`);
    if (seen.has(name)) throw new Error(`The variable ${name} is given twice. Remove one of the two rows`);
    seen.add(name);
    if (row.value) keys[VARIABLE + name] = row.value;
    else if (workload === "application") keys[EMPTY_VARIABLES] = `${keys[EMPTY_VARIABLES] ?? ""} ${name}`.trim();
    else throw new Error(`Give the variable ${name} a value, or remove it`);
  }
  return keys;
}

/** Return the name and keys of the root disk and of the first NIC, or of those to add. */
export function mainDevices(devices: Devices): Record<"root" | "nic", [string, Config]> {
  const all = Object.entries(devices).sort(([a], [b]) => a.localeCompare(b));
  return {
    root: all.find(([, device]) => device.type === "disk" && device.path === "/") ?? [
      "root",
      { type: "disk", path: "/" },
    ],
    nic: all.find(([, device]) => device.type === "nic") ?? ["eth0", {}],
  };
}

export const networkOf = (nic: Config): string | undefined => nic.network ?? nic.parent;

export const withoutEmpty = (config: Config): Config =>
  Object.fromEntries(Object.entries(config).filter(([, value]) => value));

/** In a form, this precedes the name of a bridge that the host manages, to tell it from a network's name. */
export const HOST_BRIDGE = "bridge:";

/** Return whether a NIC is connected to `network`, which is the name of a network or a `HOST_BRIDGE`. */
export const isConnected = (nic: Config, network: string) =>
  network === networkOf(nic) || (nic.nictype === "bridged" && network === HOST_BRIDGE + nic.parent);

/** Return a NIC on `network`, or on its own if that is "", with the static IPv4 `address`, or without one. */
export function changedNic(nic: Config, network: string, address: string): Config {
  if (!network || isConnected(nic, network)) return withoutEmpty({ ...nic, "ipv4.address": address });
  // Addresses and the like belong to the other network, but filters and limits must not be lost unnoticed.
  const kept = Object.entries(nic).filter(([key]) => /^(name$|security\.|limits\.)/.test(key));
  const link: Config = network.startsWith(HOST_BRIDGE)
    ? { nictype: "bridged", parent: network.slice(HOST_BRIDGE.length) }
    : { network };
  return withoutEmpty({ ...Object.fromEntries(kept), type: "nic", ...link, "ipv4.address": address });
}

/** Return the devices with which a copy does not use the volumes, ports and static addresses of its original. */
export function separateDevices(devices: Devices): Devices {
  const entries = Object.entries(devices).flatMap(([name, device]): [string, Config][] => {
    if (device.type === "proxy" || volumeName(device)) return [[name, { type: "none" }]];
    if (!device["ipv4.address"] && !device["ipv6.address"] && !device.hwaddr) return [];
    return [[name, withoutEmpty({ ...device, "ipv4.address": "", "ipv6.address": "", hwaddr: "" })]];
  });
  return Object.fromEntries(entries);
}
