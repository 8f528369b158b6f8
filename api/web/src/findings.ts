/** What the UI makes of the findings of the health checks: a summary, a link and a remedy. */

import type { ClusterStatus, Finding } from "./api/types";
import * as format from "./format";

/** Identifies a finding over time, so that its open dialog outlasts the next check. */
export const keyOf = (one: Finding) => [one.type, one.subject || one.message, ...one.members].join(" ");

/** Say how many problems there are, what could not be checked, and what is not protected. */
export function summaryOf({ findings, unchecked, protection }: ClusterStatus) {
  const sentences = [
    `The checks found ${findings.length ? format.count(findings.length, "problem") : "no problem"}.`,
    ...Object.values(unchecked).map((reason) => `${reason}.`),
    ...Object.entries(protection)
      .filter(([, one]) => one.status !== "OK")
      .map(([name, one]) => `${name}: ${one.status.toLowerCase()}.`),
  ];
  const isBad = findings.some((one) => one.impact === "down" || one.severity === "high");
  const kind = isBad ? "bad" : findings.length || sentences.length > 1 ? "warn" : "info";
  return { kind, text: sentences.join(" ") } as const;
}

/** The pages of the API's objects. The first match counts. */
const PAGES: [RegExp, string][] = [
  [/^\/storage-pools\/[^/]+\/volumes\/custom\/([^/]+)$/, "/volumes?search=$1"],
  [/^\/storage-pools\/([^/]+)$/, "/pools/$1"],
  [/^\/cluster\/members\/([^/]+)$/, "/cluster/$1"],
  [/^\/notification-channels\/([^/]+)$/, "/notifications/$1"],
  [/^\/network-acls\/([^/]+)$/, "/acls/$1"],
  [/^\/networks\/[^/]+\/(forwards|load-balancers)\/[^/]+$/, "$&"],
  [/^\/(instances|images|profiles|projects|networks|placement-groups|backup-targets|certificates)\/[^/]+$/, "$&"],
  [/^\/trash\/.+$/, "/trash"],
  [/^\/diverged-data\/.+$/, "/cluster"],
];
/** The pages for findings that name no object, by their check. */
const OF_CHECK = new Map(
  Object.entries({
    members: "/cluster",
    failover: "/cluster",
    instances: "/home",
    backups: "/backups?all=true",
    certificates: "/certificates",
    acme: "/settings?search=acme",
    access: "/settings?search=oidc",
    "single-sign-on": "/settings?search=oidc",
  }),
);

/** Return the page of a finding's object, else that of its area or member, or "". */
export function pageOf({ entity_url, check, members }: Pick<Finding, "entity_url" | "check" | "members">): string {
  const [url, search] = entity_url.replace(/^\/1\.0/, "").split("?");
  const match = PAGES.find(([pattern]) => pattern.test(url));
  if (!match) return OF_CHECK.get(check) ?? (members.length === 1 ? `/cluster/${encodeURIComponent(members[0])}` : "");
  const page = url.replace(...match);
  const project = new URLSearchParams(search).get("project");
  return project ? `${page}${page.includes("?") ? "&" : "?"}${new URLSearchParams({ project })}` : page;
}

/** Return the name and the project of the object at a URL of the API, and the name of its collection. */
export function objectOf(url: string) {
  const [path, search] = url.split("?");
  const [name = "", collection = ""] = path.split("/").reverse();
  return {
    collection,
    name: decodeURIComponent(name),
    project: new URLSearchParams(search).get("project") ?? "default",
  };
}

/** The remedies that are a button, by the code of the finding, with the collection of the object that they need. */
const REMEDIES = {
  instance_down: ["start", "instances"],
  instance_restarting: ["stop", "instances"],
  instance_unhealthy: ["restart", "instances"],
  instance_update_failed: ["update", "instances"],
  no_backup_target: ["add-target", ""],
  backup_failed: ["back-up", "backup-targets"],
  backup_overdue: ["back-up", "backup-targets"],
  backup_maintenance_failed: ["verify", "backup-targets"],
  notifications_not_delivered: ["test-channel", "notification-channels"],
  role_amounts_to_root: ["restrict", "projects"],
  member_offline: ["remove-member", "members"],
  certificate_expiry: ["remove-certificate", "certificates"],
  trash_takes_space: ["open-trash", "storage-pools"],
  diverged_data: ["open-diverged-data", "diverged-data"],
} as const;

export function remedyOf({ code, entity_url }: Pick<Finding, "code" | "entity_url">) {
  if (!Object.hasOwn(REMEDIES, code)) return undefined;
  const [remedy, collection] = REMEDIES[code as keyof typeof REMEDIES];
  return collection === objectOf(entity_url).collection ? remedy : undefined;
}
