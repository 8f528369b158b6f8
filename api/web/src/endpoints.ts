/** The link for an address at which outside clients reach an instance. */

import type { Instance } from "./api/types";

type Endpoint = Pick<
  NonNullable<Instance["endpoints"]>[number],
  "type" | "address" | "protocol" | "ports" | "target_ports"
>;

const HTTPS_PORTS = ["443", "8443", "9443"];
/** The ports of common services that a browser cannot use: SSH, mail, DNS, LDAP, databases and queues. */
const OTHER_PORTS = "22 25 53 110 143 389 465 587 636 993 995 1433 1883 3306 5432 5672 6379 11211 27017".split(" ");

/**
 * Return the URL for a browser, or "" if the endpoint is probably not a web page. The daemon does not know which
 * protocol an application speaks, so this goes by the ports.
 *
 * @param host The name under which the browser reaches the server. It stands for the address 0.0.0.0.
 */
export function urlOf({ type, address, protocol, ports, target_ports }: Endpoint, host: string): string {
  if (type === "local" || !address || protocol === "udp" || !/^\d*$/.test(ports)) return "";
  if (OTHER_PORTS.includes(target_ports || ports)) return "";
  const scheme = HTTPS_PORTS.includes(target_ports || ports) ? "https" : "http";
  const literal = address.includes(":") ? `[${address}]` : address;
  const name = ["0.0.0.0", "::"].includes(address) ? host : literal;
  const isUsualPort = !ports || ports === (scheme === "https" ? "443" : "80");
  return `${scheme}://${name}${isUsualPort ? "" : `:${ports}`}`;
}
