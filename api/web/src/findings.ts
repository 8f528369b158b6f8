/** Present the findings of the health checks: their summary, the link to their object, and their remedy. */

import type { ClusterStatus, Finding, Incident } from "./api/types";
import * as format from "./format";

/** Identifies a finding over time, so that its open dialog outlasts the next check. */
export const keyOf = (finding: Finding) =>
  [finding.type, finding.subject || finding.message, ...finding.members].join(" ");

/** Return the colour for a group of findings, which is that of the worst unacknowledged finding. */
export function toneOf(findings: Finding[]) {
  const impacts = findings.filter((finding) => !finding.is_acknowledged).map((finding) => finding.impact);
  return impacts.includes("down") ? "bad" : impacts.includes("risk") ? "warn" : "info";
}

/** An incident with its findings. */
export interface Story {
  incident: Incident;
  findings: Finding[];
  tone: ReturnType<typeof toneOf>;
}

/** Split the findings into the incidents, the other problems, mere notices, and what has been acknowledged. */
export function sortOut({ findings, incidents = [] }: ClusterStatus) {
  const all = incidents.map((incident, index): Story => {
    const own = findings.filter((finding) => finding.incident === index);
    return { incident, findings: own, tone: toneOf(own) };
  });
  const stories = all.filter((story) => story.findings.some((finding) => !finding.is_acknowledged));
  const others = findings.filter((finding) => typeof finding.incident !== "number" && !finding.is_acknowledged);
  const told = new Set(stories.flatMap((story) => story.findings));
  return {
    stories,
    problems: others.filter((finding) => finding.impact !== "notice"),
    notices: others.filter((finding) => finding.impact === "notice"),
    acknowledged: findings.filter((finding) => finding.is_acknowledged && !told.has(finding)),
  };
}

/** Say what could not be checked, or else that all is well. Return nothing if there is a problem to show instead. */
export function verdictOf({ findings, unchecked, protection }: ClusterStatus) {
  const reasons = Object.values(unchecked).map((reason) => `${reason}.`);
  if (reasons.length) return { tone: "warn", title: "Not everything was checked.", text: reasons.join(" ") } as const;
  if (toneOf(findings) !== "info") return undefined;
  const risk = Object.values(protection).find(({ status }) => status === "At risk");
  if (risk) return { tone: "warn", title: risk.message, text: "" } as const;
  const hasKnown = findings.some((finding) => finding.impact !== "notice");
  return { tone: "good", title: `The checks found no ${hasKnown ? "new " : ""}problem.`, text: "" } as const;
}

const ADVICE: Record<string, string> = {
  "Quorum No redundancy": "The cluster would not survive the loss of a member.",
  "Failover Not set up": "Failover is not set up.",
  "Failover Incomplete": "Not all instances could fail over now.",
  "Backups Not set up": "Backups are not set up.",
  "Backups Incomplete": "Not everything has a current backup.",
};

/** Say what is worth knowing although nothing is wrong. */
export function adviceOf(status: ClusterStatus, isClustered: boolean): string {
  const { stories, notices, acknowledged } = sortOut(status);
  const gaps = Object.entries(status.protection).filter(([name]) => isClustered || name === "Backups");
  return [
    ...stories.flatMap(({ incident }) =>
      incident.phase === "returned" ? `${incident.members[0]} is back after a failure.` : [],
    ),
    ...gaps.flatMap(([name, protection]) => ADVICE[`${name} ${protection.status}`] ?? []),
    ...(acknowledged.length ? [`${format.count(acknowledged.length, "finding")} acknowledged.`] : []),
    ...(notices.length ? [`${format.count(notices.length, "note")}.`] : []),
  ].join(" ");
}

/** Return the seconds until the status is read again. Some changes cause no event, such as a slow member's answer. */
export function secondsUntilCheck(status?: ClusterStatus): number {
  const phases = (status?.incidents ?? []).map((incident) => incident.phase);
  if (!status || Object.keys(status.unchecked).length || phases.includes("failing_over")) return 3;
  return phases.length ? 10 : 60;
}

const PROGRAM = "(?:lxc|lxd-node|systemctl|journalctl|sysctl|timedatectl|modprobe|apt|apt-get) ";
const MARKUP = new RegExp(
  String.raw`(\d{4}-\d\d-\d\d \d\d:\d\d:\d\d) UTC|"(${PROGRAM}[^"]*)"|(?<=(?:[Rr]un|with|in|use): )(${PROGRAM}.*?)(?=\. |, and |$)`,
  "g",
);

/** Split a message of the daemon into prose, shell commands, and times in RFC 3339 format. */
export function partsOf(message: string): { kind: "text" | "command" | "time"; text: string }[] {
  const parts: ReturnType<typeof partsOf> = [];
  let end = 0;
  for (const { 0: whole, 1: time, 2: quoted, 3: command, index } of message.matchAll(MARKUP)) {
    const moment = time && `${time.replace(" ", "T")}Z`;
    if (moment && Number.isNaN(Date.parse(moment))) continue; // A message may quote an instance's output.
    parts.push({ kind: "text", text: message.slice(end, index) });
    parts.push(moment ? { kind: "time", text: moment } : { kind: "command", text: quoted ?? command });
    end = index + whole.length;
  }
  return [...parts, { kind: "text" as const, text: message.slice(end) }].filter((part) => part.text);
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
  [/^\/auth(\/identities\/[^/]+\/[^/]+)$/, "$1"],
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
  member_offline: ["open-member", "members"],
  certificate_expiry: ["remove-certificate", "certificates"],
  trash_takes_space: ["open-trash", "storage-pools"],
  diverged_data: ["open-diverged-data", "diverged-data"],
} as const;

export function remedyOf({ code, entity_url, remedy: advice }: Pick<Finding, "code" | "entity_url" | "remedy">) {
  if (!Object.hasOwn(REMEDIES, code)) return undefined;
  const [remedy, collection] = REMEDIES[code as keyof typeof REMEDIES];
  // A project that is restricted already can lead to root in other ways, which that button would not close.
  if (remedy === "restrict" && !advice.endsWith("restricted=true")) return undefined;
  return collection === objectOf(entity_url).collection ? remedy : undefined;
}
