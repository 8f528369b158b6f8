/** The server's keys, arranged for the Settings page. */

import type { KeyHelp } from "./api/types";

/** The first group whose pattern matches has the key. */
const GROUPS: [title: string, keys: RegExp, manual: string][] = [
  ["Backups and trash", /^(backups|trash)\./, "offsite-backups"],
  ["Failover", /^cluster\.(healing_|watchdog_)/, "failover"],
  ["Cluster", /^cluster\./, "clustering"],
  ["Images", /^images\./, "reference/configuration#server"],
  ["Virtual machines", /^instances\./, "virtual-machines"],
  ["Storage", /^storage\./, "storage"],
  ["Addresses and proxies", /^network\.|^core\.(https_|proxy_)/, "networking"],
  ["Logins and trust", /^core\.(trust_|ui_|remote_token)|^auth\./, "authentication"],
  ["Single sign-on", /^oidc\./, "single-sign-on"],
  ["Certificate from ACME", /^acme\./, "authentication#a-certificate-that-browsers-trust"],
  ["Monitoring", /^core\.(metrics|debug)_/, "monitoring"],
  ["Candid", /^candid\.|^core\.macaroon\./, "authentication"],
  ["MAAS", /^maas\./, "networking#maas"],
  ["Other", /^/, "reference/configuration#server"],
];

export interface Setting {
  name: string;
  help: KeyHelp;
  description: string;
  /** The default, or "". */
  preset: string;
}

const plain = (text = "") => text.replaceAll("`", "");

/** Return the groups of the settings that have all words of `search`. An obsolete key appears only while it is set. */
export function groupsOf(keys: Record<string, KeyHelp>, set: string[], search: string) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const isListed = (name: string) => !name.includes("*") && !/^(Obsolete|Old name)/.test(keys[name].shortdesc ?? "");
  const settings = [...new Set([...Object.keys(keys).filter(isListed), ...set])].map((name): Setting => {
    const help = keys[name] ?? {};
    return { name, help, description: plain(help.shortdesc) || name, preset: plain(help.defaultdesc) };
  });
  return GROUPS.map(([title, pattern, manual]) => ({
    title,
    manual,
    settings: settings
      .filter(({ name }) => GROUPS.find(([, matcher]) => matcher.test(name))![1] === pattern)
      .filter((setting) =>
        words.every((word) => `${title} ${setting.name} ${setting.description}`.toLowerCase().includes(word)),
      ),
  })).filter((group) => group.settings.length);
}
