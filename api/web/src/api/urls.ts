/** The URLs of the REST API, by resource. The caller adds the project and the target member. */

import { path } from "./client";

/** Return the URLs of a collection. Each of `parts` becomes a function for that path below an object. */
function collection<Part extends string = never>(all: string, ...parts: Part[]) {
  const urlOf = (name: string) => all + path`/${name}`;
  const below = Object.fromEntries(parts.map((part) => [part, (name: string) => `${urlOf(name)}/${part}`]));
  return { all, expanded: `${all}?recursion=1`, one: urlOf, ...(below as Record<Part, typeof urlOf>) };
}

export const server = {
  root: "/1.0",
  events: "/1.0/events",
  configurationKeys: "/1.0/metadata/configuration",
  storageDrivers: "/1.0/metadata/storage-drivers",
  failover: "/1.0/cluster/failover",
  cluster: "/1.0/cluster",
  freeDevices: "/1.0/resources/free",
  healthChecks: "/1.0/health-checks",
};
export const instances = {
  ...collection("/1.0/instances", "directory", "failover", "files", "protection", "state", "update", "usage-history"),
  states: "/1.0/instance-states",
  session: (name: string, kind: string) => path`/1.0/instances/${name}/${kind}`,
};
export const prerequisites = "/1.0/protection";
export const divergedData = collection("/1.0/diverged-data");
export const images = { ...collection("/1.0/images"), remote: "/1.0/remote-images" };
export const imageAliases = collection("/1.0/images/aliases");
export const profiles = collection("/1.0/profiles");
export const projects = collection("/1.0/projects", "state");
export const networks = { ...collection("/1.0/networks", "leases"), allocations: "/1.0/network-allocations" };
export const listeners = (network: string, kind: string) => collection(path`/1.0/networks/${network}/${kind}`, "state");
export const acls = collection("/1.0/network-acls");
export const externalAddresses = collection("/1.0/cluster/addresses");
export const placementGroups = collection("/1.0/placement-groups");
export const registries = collection("/1.0/registries");
export const pools = collection("/1.0/storage-pools", "resources");
export const certificates = collection("/1.0/certificates");
export const logins = {
  ...collection("/1.0/logins"),
  redeem: "/1.0/logins/redeem",
  current: "/1.0/logins/current",
  confirm: "/1.0/logins/current/confirm",
  own: "/1.0/logins?recursion=1&own=true",
  password: "/1.0/logins/password",
};
export const account = {
  password: "/1.0/auth/account/password",
  secondFactor: "/1.0/auth/account/second-factor",
  recoveryCodes: "/1.0/auth/account/recovery-codes",
};
export const invitations = {
  all: "/1.0/auth/invitations",
  show: "/1.0/auth/invitations/show",
  accept: "/1.0/auth/invitations/accept",
};
export const identities = {
  ...collection("/1.0/auth/identities"),
  current: "/1.0/auth/identities/current",
  tls: "/1.0/auth/identities/tls",
  explain: "/1.0/auth/explain",
};
export const groups = collection("/1.0/auth/groups");
export const providerGroups = collection("/1.0/auth/identity-provider-groups");
export const grants = { all: "/1.0/auth/grants", revoke: "/1.0/auth/grants/revoke", roles: "/1.0/auth/roles" };
export const oidc = { login: "/oidc/login", callback: "/oidc/callback" };
export const members = collection("/1.0/cluster/members", "state", "evacuation", "removal", "usage-history");
export const memberGroups = collection("/1.0/cluster/groups");
export const operations = collection("/1.0/operations", "websocket");
export const trash = collection("/1.0/trash");
export const warnings = collection("/1.0/warnings");
export const notificationChannels = collection("/1.0/notification-channels", "test");
export const backupTargets = collection("/1.0/backup-targets");
export const offsiteBackups = {
  ...collection("/1.0/offsite-backups", "directory", "files", "restore", "test"),
  status: "/1.0/backup-status",
};
export const OF_OFFSITE_BACKUPS = [backupTargets.all, offsiteBackups.all, offsiteBackups.status];
export const history = collection("/1.0/history", "revert");
export const volumes = {
  all: "/1.0/storage-volumes",
  custom: "/1.0/storage-volumes/custom?recursion=1",
  inPool: (pool: string) => path`/1.0/storage-pools/${pool}/volumes/custom`,
  one: (pool: string, name: string) => path`/1.0/storage-pools/${pool}/volumes/custom/${name}`,
};

// These take the URL of their instance or volume.
export const snapshots = (parent: string) => collection(`${parent}/snapshots`);
export const backups = (parent: string) => collection(`${parent}/backups`, "export");
export const logs = (parent: string) => ({ ...collection(`${parent}/logs`), output: `${parent}/console/output` });
