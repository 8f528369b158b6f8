/** Turn the fields of the launch form into configuration and devices. */

import type { Config, Devices } from "./api/types";

const linesOf = (text: string) => text.split(/\r?\n/).filter((line) => line.trim());

/** Return the configuration keys and values for lines of the form NAME=VALUE. */
export function environmentKeys(text: string): string[][] {
  return linesOf(text).map((line) => {
    const [, name, value = ""] = /^\s*([^=\s]+)=(.*)$/.exec(line) ?? [];
    if (!name) throw new Error("Write each line of the environment as NAME=VALUE");
    return [`environment.${name}`, value];
  });
}

/** Return the configuration keys and values that let a user log in with the public key on each line. */
export function sshKeys(user: string, text: string): string[][] {
  if (text.includes("PRIVATE KEY")) throw new Error("That is a private SSH key. Paste the file that ends in .pub");
  return linesOf(text).map((line, index) => [`cloud-init.ssh-keys.key${index + 1}`, `${user}:${line.trim()}`]);
}

/** Return the name and keys of the root disk and of the first NIC, or of those to add. */
export function mainDevices(devices: Devices): Record<"root" | "nic", [string, Config]> {
  const all = Object.entries(devices).sort(([a], [b]) => a.localeCompare(b));
  return {
    root: all.find(([, one]) => one.type === "disk" && one.path === "/") ?? ["root", { type: "disk", path: "/" }],
    nic: all.find(([, one]) => one.type === "nic") ?? ["eth0", {}],
  };
}

/** Return the devices that override the `inherited` ones. An override replaces the whole device of its name. */
export function overrides(inherited: Devices, pool: string, size: string, network: string): Devices {
  const {
    root: [rootName, root],
    nic: [nicName, nic],
  } = mainDevices(inherited);
  const devices: Devices = {};
  if (pool || size) devices[rootName] = { ...root, ...(pool && { pool }), ...(size && { size }) };
  if (network && network !== (nic.network ?? nic.parent)) {
    // Addresses and the like belong to the other network, but filters and limits must not be lost unnoticed.
    const kept = Object.entries(nic).filter(([key]) => /^(name$|security\.|limits\.)/.test(key));
    devices[nicName] = { ...Object.fromEntries(kept), type: "nic", network };
  }
  return devices;
}
