/** Turn the launch form into a plan of requests, and a plan into the equivalent commands. */

import type { Config, Devices, Volume } from "./api/types";
import { FAILOVER, LOCK, SCHEDULE } from "./protection";
import * as settings from "./instanceConfig";
import { supervisionKeys, supervisionOf } from "./supervision";

export type Source =
  | { kind: "image"; fingerprint: string; label: string }
  | { kind: "remote"; server: string; protocol: string; alias: string }
  | { kind: "registry"; reference: string }
  | { kind: "iso"; file?: File; volume?: Volume }
  | { kind: "disk" | "export"; file?: File }
  | { kind: "backup"; id: string; of: string };

/** The fields of the launch form. For an empty field, the profiles or the cluster decide. */
export const BLANK = {
  name: "",
  target: "",
  /** In the order in which they were chosen, which is the order in which they apply. */
  profiles: ["default"],
  cpus: "",
  memory: "",
  pool: "",
  size: "",
  network: "",
  address: "",
  firmware: "",
  volumes: [] as settings.VolumeRow[],
  ports: [] as settings.PortRow[],
  variables: [] as settings.VariableRow[],
  sshKeys: "",
  sshUser: "",
  userData: "",
  command: "",
  supervision: supervisionOf({}),
  protect: false,
  backups: false,
  lock: false,
  start: true,
};
export type Draft = typeof BLANK;

export interface Plan {
  name: string;
  source: Source;
  isVm: boolean;
  target: string;
  pool: string;
  size: string;
  rootName: string;
  profiles: string[];
  config: Config;
  /** The devices that the instance is created with. Its existing volumes decide its member. */
  devices: Devices;
  /** The volumes to create on that member. */
  volumes: settings.Attachment[];
  upload?: { file: File; pool: string; name: string };
  /** The devices that attach the new volumes and the upload. */
  later: Devices;
  protect: boolean;
  /** The keys that are set last, because they would hinder the deletion after a failure. */
  last: Config;
  start: boolean;
}

/** An export and a backup bring their own configuration and devices. */
export const isComplete = ({ kind }: Source) => kind === "export" || kind === "backup";

const FIRMWARE: Record<string, Config> = {
  uefi: { "security.secureboot": "false" },
  bios: { "security.secureboot": "false", "security.csm": "true" },
};

/** Return the configuration keys that let a user log in with the public key on each line. */
export function sshKeys(user: string, text: string): Config {
  if (text.includes("PRIVATE KEY")) throw new Error("That is a private SSH key. Paste the file that ends in .pub");
  const lines = text.split(/\r?\n/).filter((line) => line.trim());
  return Object.fromEntries(lines.map((line, at) => [`cloud-init.ssh-keys.key${at + 1}`, `${user}:${line.trim()}`]));
}

/** Return the devices that override the `inherited` ones. An override replaces the whole device of its name. */
export function overrides(inherited: Devices, pool: string, size: string, network: string, address = ""): Devices {
  const {
    root: [rootName, root],
    nic: [nicName, nic],
  } = settings.mainDevices(inherited);
  const devices: Devices = {};
  if (pool || size) devices[rootName] = { ...root, ...(pool && { pool }), ...(size && { size }) };
  if (address || (network && !settings.isConnected(nic, network)))
    devices[nicName] = settings.changedNic(nic, network, address);
  return devices;
}

/** Return the keys of the fields that the form shows for this source. The others may have been filled in before. */
function configOf(draft: Draft, source: Source, workload: settings.Workload, inherited: Config): Config {
  const hasCloudInit = workload !== "application" && source.kind !== "iso";
  return settings.withoutEmpty({
    "limits.cpu": draft.cpus.trim(),
    "limits.memory": draft.memory,
    ...(workload === "vm" && FIRMWARE[draft.firmware]),
    ...(workload === "application" && { "oci.command": draft.command.trim() }),
    ...(workload !== "vm" && settings.variableKeys(draft.variables, workload)),
    ...(hasCloudInit && sshKeys(draft.sshUser.trim() || "root", draft.sshKeys)),
    ...(hasCloudInit && { "cloud-init.user-data": draft.userData }),
    ...supervisionKeys(draft.supervision, inherited),
    // Only an instance with this key may attach the volume of a protected instance.
    [FAILOVER]: draft.protect ? "true" : "",
  });
}

/**
 * Return the plan for a form, or throw an error that says what to correct.
 *
 * @param inherited The devices of the chosen profiles.
 * @param inheritedKeys Their configuration.
 */
export function planOf(
  draft: Draft,
  source: Source,
  context: settings.VolumeContext,
  inherited: Devices,
  inheritedKeys: Config = {},
): Plan {
  const { name, target, pool, profiles, start } = draft;
  const isVm = context.workload === "vm";
  const [rootName] = settings.mainDevices(inherited).root;
  const bare = { size: "", config: {}, devices: {}, volumes: [], later: {}, protect: false, last: {} };
  const plan: Plan = { name, source, isVm, target, pool, rootName, profiles, start, ...bare };
  if (isComplete(source)) return plan;

  const attachments = settings.attachmentsOf(draft.volumes, context);
  const disks = attachments.map((attachment) => attachment.device);
  const volumes = attachments.filter((attachment) => attachment.create);
  if (source.kind === "iso") {
    const { file, volume } = source;
    const taken = [...context.volumes, ...volumes].map((volume) => volume.name);
    const fresh = settings.freeName(settings.plainName(file?.name ?? "") || "installer", taken);
    const iso = volume ?? { pool: context.pool, name: fresh };
    const copies = settings.namesakes(context.volumes, iso.pool, iso.name);
    if (volume && !copies.some((copy) => settings.isOn(copy, context.member)))
      throw new Error(`${volume.name} is on ${volume.location}. Choose that member, or upload the file again`);
    if (file && !volume) plan.upload = { file, pool: iso.pool, name: iso.name };
    disks.push({ type: "disk", pool: iso.pool, source: iso.name, "boot.priority": "10" });
  }
  const ports = draft.ports.map((row) => settings.portDevice(row, context.workload));
  const address = isVm && ports.length ? draft.address.trim() : "";
  const own = overrides(inherited, pool, draft.size, draft.network, address);
  const added = Object.entries(settings.named([...disks, ...ports], { ...inherited, ...own }));
  const isNew = ([, device]: [string, Config]) =>
    [...volumes, plan.upload].some((volume) => volume && volume.pool === device.pool && volume.name === device.source);
  return {
    ...plan,
    size: draft.size,
    config: configOf(draft, source, context.workload, inheritedKeys),
    devices: { ...own, ...Object.fromEntries(added.filter((entry) => !isNew(entry))) },
    volumes,
    later: Object.fromEntries(added.filter(isNew)),
    protect: draft.protect,
    last: settings.withoutEmpty({
      [SCHEDULE]: draft.backups && !draft.protect ? "@daily" : "",
      [LOCK]: draft.lock ? "true" : "",
    }),
  };
}

const quote = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);
const pairs = (config: Config) => Object.entries(config).map(([key, value]) => `${key}=${value}`);
const option = (name: string, value: string) => (value ? [name, value] : []);

/**
 * Return a command line with quoted arguments and options. `raw` is shell syntax for further options.
 * If an argument begins with a hyphen, the arguments come last, after `--`.
 */
function shellCommand(program: string, args: string[], options: string[], raw: string[] = []): string {
  const positional = args.map(quote);
  const named = [...options.map(quote), ...raw];
  const hasHyphen = args.some((word) => word.startsWith("-"));
  return [program, ...(hasHyphen ? [...named, "--", ...positional] : [...positional, ...named])].join(" ");
}

/** Return the shell commands that do the same as a plan, one per line. */
export function commandsOf(plan: Plan, project: string, isClustered: boolean): string {
  const { name, source } = plan;
  const scope = option("--project", project === "default" ? "" : project);
  const line = (program: string, args: string[], options: string[] = [], raw: string[] = []) =>
    shellCommand(program, args, [...options, ...scope], raw);
  const storage = option("--storage", plan.pool);
  const place = [...storage, ...option("--target", plan.target)];
  const profiles = plan.profiles.join() === "default" ? [] : plan.profiles.flatMap((item) => ["--profile", item]);
  const options = [...place, ...profiles, ...pairs(plan.config).flatMap((pair) => ["--config", pair])];
  const initOptions = [...(plan.isVm ? ["--vm"] : []), ...(plan.profiles.length ? [] : ["--no-profiles"]), ...options];
  const init = (image: string) => line("lxc init", [image, name], initOptions);
  const set = (instance: string, config: Config) =>
    Object.keys(config).length ? [line("lxc config set", [instance, ...pairs(config)])] : [];

  const lines: string[] = [];
  if (source.kind === "image") lines.push(init(source.label));
  else if (source.kind === "iso") lines.push(line("lxc init --empty", [name], initOptions));
  else if (source.kind === "remote") {
    const add = shellCommand("lxc remote add", ["source", source.server], ["--protocol", source.protocol, "--public"]);
    lines.push(add, init(`source:${source.alias}`));
  } else if (source.kind === "registry")
    lines.push(line("lxd-node launch", [source.reference, name], ["--no-start", ...options]));
  else if (source.kind === "backup")
    lines.push(line("lxd-node backup restore", [source.of], ["--backup", source.id, "--name", name, ...place]));
  else {
    const where = plan.target && `    # on ${quote(plan.target)}`;
    lines.push(line("lxc import", [source.file?.name ?? "FILE", name], storage) + where, ...set(name, plan.config));
  }
  if (plan.size)
    lines.push(line(`lxc config device ${plan.pool ? "set" : "override"}`, [name, plan.rootName, `size=${plan.size}`]));

  const chosen = plan.target ? quote(plan.target) : `"$(${line("lxc list", [`^${name}$`], ["-cL", "-fcsv"])})"`;
  const target = isClustered ? ["--target", chosen] : [];
  for (const { pool, name, create } of plan.volumes) {
    const type = create!.content_type === "block" ? ["--type=block"] : [];
    lines.push(line("lxc storage volume create", [pool, name, ...pairs(create!.config)], type, target));
  }
  if (plan.upload)
    lines.push(
      line("lxc storage volume import", [plan.upload.pool, plan.upload.file.name, plan.upload.name], [], target),
    );
  for (const [device, { type, ...keys }] of Object.entries({ ...plan.devices, ...plan.later })) {
    if (device !== plan.rootName) lines.push(line("lxc config device add", [name, device, type, ...pairs(keys)]));
  }
  lines.push(...set(name, plan.last));
  if (plan.start) lines.push(line("lxc start", [name]));
  if (plan.protect) lines.push(line("lxd-node protect", [name]));
  return lines.join("\n");
}
