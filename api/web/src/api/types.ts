/** The parts of the REST API's objects that the UI uses. doc/reference/rest-api.md describes them. */

export type Config = Record<string, string>;
export type Devices = Record<string, Config>;

/** What the editor can change. An object has only some of these fields, and keeps its others. */
export interface Editable {
  description?: string;
  config?: Config;
  devices?: Devices;
  [field: string]: unknown;
}

export interface Server {
  auth: "trusted" | "untrusted";
  auth_methods: string[];
  config?: Config;
  environment?: { server_name: string; server_clustered: boolean; storage_supported_drivers?: { Name: string }[] };
}

export interface Login {
  id: string;
  author: string;
  created_at: string;
  expires_at: string;
}

export interface AuthIdentity {
  authentication_method: string;
  type: string;
  id: string;
  name: string;
  email: string;
  issuer: string;
  subject: string;
  groups: string[];
  identity_provider_groups: string[];
  blocked: boolean;
}

/** The caller's entitlements. `instances` has them by project and name, and under "*" those on all instances. */
export interface Access {
  admin: boolean;
  server: string[];
  projects: Record<string, string[]>;
  instances: Record<string, Record<string, string[]>>;
}

export interface CurrentIdentity extends AuthIdentity {
  access: Access;
}

export interface Permission {
  entity_type: string;
  url: string;
  entitlement: string;
}

export interface Group {
  name: string;
  description: string;
  permissions: Permission[];
  identities: Record<string, string[]>;
  identity_provider_groups: string[];
}

export interface ProviderGroup {
  name: string;
  groups: string[];
}

export interface Role {
  name: string;
  entity_type: string;
  title: string;
  description: string;
}

export interface Grant {
  identity: string;
  provider_group: string;
  name: string;
  description: string;
  group: string;
}

export interface Explanation {
  allowed: boolean;
  reasons: string[];
}

export interface Instance {
  type: "container" | "virtual-machine";
  ephemeral: boolean;
  name: string;
  project: string;
  description: string;
  status: string;
  location: string;
  architecture: string;
  created_at: string;
  profiles: string[];
  config: Config;
  devices: Devices;
  expanded_config: Config;
  expanded_devices: Devices;
}

export interface FailoverStatus {
  name: string;
  project: string;
  location: string;
  status: string;
  message: string;
  standby: string;
  bound_addresses?: string[];
  replica_age: number | null;
  last_failover?: { at: string; source: string; reason: string; lost_since: string | null } | null;
}

export interface InstanceState {
  exit_status?: number;
  status: string;
  processes: number;
  cpu: { usage: number };
  memory: { usage: number };
  disk: Record<string, { usage: number }>;
  network: Record<
    string,
    {
      addresses: { address: string; scope: string }[];
      counters: { bytes_received: number; bytes_sent: number };
    }
  > | null;
  failover?: FailoverStatus;
  health?: { status: string; message: string; output: string };
  update_error?: string;
}

export type UsageSample = Record<"time" | "cpu" | "memory" | "received" | "sent", number>;

export interface UsageHistory {
  start: number;
  end: number;
  step: number;
  samples: UsageSample[];
}

export interface Snapshot {
  name: string;
  created_at: string;
  expires_at: string;
  stateful?: boolean;
}

export interface Member {
  server_name: string;
  url: string;
  status: string;
  message: string;
  role: string;
  roles: string[];
  groups: string[];
  failure_domain: string;
  version: string;
}

export interface MemberState {
  sysinfo: { load_averages: number[]; total_ram: number; available_ram: number; logical_cpus: number };
  storage_pools: Record<string, { space: { used: number; total: number } }>;
}

export interface Health {
  leader: string;
  has_quorum: boolean;
  may_fail: number;
  /** The voters whose absence has cost the quorum. */
  missing: string[];
  offline: string[];
}

export interface Warning {
  uuid: string;
  type: string;
  status: string;
  severity: string;
  location: string;
  last_message: string;
}

export interface Finding {
  check: string;
  type: string;
  severity: string;
  subject: string;
  message: string;
  remedy: string;
  cluster_wide: boolean;
}

/** By member. One that does not respond has no report. */
export type HealthReports = Record<string, { findings: Finding[] } | null>;

export interface TrashEntry {
  id: string;
  type: "instance" | "volume";
  name: string;
  pool: string;
  location: string;
  snapshots: number;
  deleted_at: string;
  expires_at: string;
}

export interface Operation {
  id: string;
  class: string;
  description: string;
  status: string;
  status_code: number;
  created_at: string;
  may_cancel: boolean;
  requestor?: { username: string; name?: string };
  err: string;
  remedy?: string;
  location: string;
  resources: Record<string, string[]> | null;
  metadata: Record<string, unknown> | null;
}

export interface Registry {
  name: string;
  username: string;
  certificate: string;
}

export interface Image {
  type: Instance["type"];
  fingerprint: string;
  aliases: { name: string }[];
  properties: Config;
  architecture: string;
  size: number;
  public: boolean;
  uploaded_at: string;
}

export interface OfferedImage {
  type: Instance["type"];
  fingerprint: string;
  aliases: string[];
  description: string;
  size: number;
}

export interface Named {
  name: string;
  description: string;
  used_by: string[] | null;
  config: Config;
}

export interface Network extends Named {
  type: string;
  managed: boolean;
  status: string;
}

export interface Acl extends Named {
  ingress: Config[];
  egress: Config[];
}

export interface Allocation {
  addresses: string;
  used_by: string;
  network: string;
  nat: boolean;
  hwaddr: string;
}

/** A forward or a load balancer. */
export interface Listener {
  listen_address: string;
  description: string;
  location: string;
  config: Config;
  ports: { protocol: string; listen_port: string; target_address?: string; target_backend?: string[] }[] | null;
}

export interface BalancerState {
  backend_health: Record<
    string,
    { address: string; ports: { protocol: string; port: number; status: string }[] }
  > | null;
}

export interface ExternalAddress {
  address: string;
  project: string;
  network: string;
  type: "forward" | "load-balancer";
  location: string;
  status: string;
  message: string;
}

export interface EvacuationPlan {
  instances: { name: string; project: string; action: string; target: string; volumes: string[]; reason: string }[];
  addresses: { address: string; project: string; target: string; reason: string }[];
}

export interface Pool extends Named {
  driver: string;
  status: string;
}

export interface Volume extends Named {
  type: string;
  pool: string;
  location: string;
}

export interface Certificate {
  description: string;
  name: string;
  type: string;
  fingerprint: string;
  restricted: boolean;
  projects: string[];
}

export interface HistoryEntry {
  id: string;
  index: number;
  at: string;
  author: string;
  request: string;
  revertible: boolean;
  author_name: string;
  changes: { key: string; before: unknown; after: unknown }[];
  events: { action: string; source: string }[];
}

export interface KeyHelp {
  type?: string;
  defaultdesc?: string;
  shortdesc?: string;
  longdesc?: string;
  scope?: string;
}

export interface Metadata {
  entities: Record<string, { entitlements: { name: string; description: string }[] }>;
  configs: Record<string, Record<string, { keys: Record<string, KeyHelp>[] }>>;
}

export interface ProjectState {
  resources: Record<string, { Limit: number; Usage: number }>;
}

export interface NotificationChannel extends Named {
  type: string;
  status: string;
  error: string;
  last_sent_at: string | null;
}

export interface BackupTarget extends Named {
  location: string;
  credentials: string[];
  verified_at: string | null;
  pruned_at: string | null;
  damage: string;
  error: string;
}

interface BackedUp {
  kind: "instance" | "volume" | "image" | "configuration";
  project: string;
  name: string;
  pool: string;
  location: string;
  target: string;
  status: string;
}

export interface BackupSubject extends BackedUp {
  message: string;
  last_backup_at: string | null;
  next_backup_at: string | null;
  tested_at: string | null;
  operation: string;
}

export interface BackupStatus {
  paused: boolean;
  subjects: BackupSubject[];
}

export interface OffsiteBackup extends BackedUp {
  id: string;
  created_at: string;
  size: number;
  volumes: { pool: string; name: string }[];
}
