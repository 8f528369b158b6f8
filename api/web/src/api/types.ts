/** The REST API's objects. `scripts/build-ui --check` generates `build/openapi.d.ts` from the routes. */

import type { components } from "../../build/openapi";

type Schemas = components["schemas"];

export type Access = Schemas["Access"];
export type Acl = Schemas["NetworkAcl"];
export type Allocation = Schemas["NetworkAllocation"];
export type AuthIdentity = Schemas["Identity"];
export type BackupStatus = Schemas["BackupStatus"];
export type BackupSubject = Schemas["BackupSubject"];
export type BackupTarget = Schemas["BackupTarget"];
export type BalancerState = Schemas["NetworkLoadBalancerState"];
export type Certificate = Schemas["lxdnode.api.types.certificates.Certificate"];
export type CurrentIdentity = Schemas["IdentityInfo"];
export type DataCopy = Schemas["DataCopy"];
export type Directory = Schemas["Directory"];
export type DirectoryEntry = Schemas["DirectoryEntry"];
export type Explanation = Schemas["Explanation"];
export type ExternalAddress = Schemas["AddressStatus"];
export type FailoverStatus = Schemas["FailoverStatus"];
export type Incident = Schemas["Incident"];
export type Affected = Schemas["Affected"];
export type Finding = Schemas["ClusterFinding"];
export type FreeDevices = Schemas["FreeDevices"];
export type FreeInterface = Schemas["FreeInterface"];
export type Grant = Schemas["Grant"];
export type GroupProtection = Schemas["GroupProtection"];
export type Group = Schemas["Group"];
export type HistoryEntry = Schemas["HistoryItem"];
export type Image = Schemas["Image"];
export type InvitationInfo = Schemas["InvitationInfo"];
export type NewInvitation = Schemas["NewInvitation"];
export type PasswordSession = Schemas["PasswordSession"];
export type Instance = Schemas["Instance"];
export type Lack = Schemas["Lack"];
export type Login = Schemas["LoginInfo"];
export type Member = Schemas["ClusterMember"];
export type MemberRemoval = Schemas["MemberRemoval"];
export type MemberState = Schemas["MemberState"];
export type Network = Schemas["Network"];
export type NotificationChannel = Schemas["NotificationChannel"];
export type OfferedImage = Schemas["OfferedImage"];
export type OffsiteBackup = Schemas["OffsiteBackup"];
export type Output = Schemas["Output"];
export type Permission = Schemas["Permission"];
export type Pool = Schemas["Pool"];
export type PoolResources = Schemas["Resources"];
export type Prerequisites = Schemas["Prerequisites"];
export type ProjectState = Schemas["ProjectState"];
export type ProviderGroup = Schemas["ProviderGroup"];
export type Registry = Schemas["Registry"];
export type RestoreChange = Schemas["RestoreChange"];
export type Role = Schemas["Role"];
export type ClusterStatus = Schemas["ClusterStatus"];
export type Snapshot = Schemas["Snapshot"];
export type StorageDriver = Schemas["StorageDriver"];
export type TrashEntry = Schemas["TrashEntry"];
export type UsageHistory = Schemas["UsageHistory"];
export type UsageSample = Schemas["UsageSample"];
export type Volume = Schemas["PoolVolume"];
export type VolumeState = Schemas["VolumeState"];

export type Config = Instance["config"];
export type Devices = Instance["devices"];
/** What profiles, projects, networks, pools and volumes have in common. */
export type Named = Pick<Schemas["Profile"], "name" | "description" | "used_by" | "config">;
export type Listener = Schemas["NetworkForward"] | Schemas["NetworkLoadBalancer"];

/** What the editor can change. An object has only some of these fields, and keeps its others. */
export interface Editable {
  description?: string;
  config?: Config;
  devices?: Devices;
  [field: string]: unknown;
}

// The daemon builds the following as dictionaries, so the OpenAPI document lacks them. These are the fields that we use.

export type InstanceState = Omit<Schemas["State"], "disk" | "network"> & {
  disk: Record<string, { usage: number; total: number; measured_at?: string }>;
  network: Record<string, Pick<Schemas["NetworkState"], "addresses" | "counters" | "hwaddr">> | null;
};

export interface Server {
  auth: "trusted" | "untrusted";
  auth_methods: string[];
  auth_user_name?: string;
  config?: Config;
  environment?: {
    addresses?: string[];
    server_name: string;
    server_clustered: boolean;
  };
}

export interface Health {
  leader: string;
  has_quorum: boolean;
  may_fail: number;
  /** The voters whose absence has cost the quorum. */
  missing: string[];
  offline: string[];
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

export interface EvacuationPlan {
  instances: { name: string; project: string; action: string; target: string; volumes: string[]; reason: string }[];
  addresses: { address: string; project: string; target: string; reason: string }[];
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
