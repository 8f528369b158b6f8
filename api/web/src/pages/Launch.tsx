/** The form that creates an instance from any source. */

import { useQuery } from "@tanstack/react-query";
import {
  AppWindow,
  ArchiveRestore,
  Box,
  Cpu,
  Database,
  Disc3,
  FileArchive,
  HardDrive,
  HeartPulse,
  KeyRound,
  Layers,
  type LucideIcon,
  Network,
  Rocket,
  ShieldCheck,
  Variable,
} from "lucide-react";
import { type FormEvent, type ReactNode, useEffect, useRef, useState } from "react";
import { Link, useNavigate } from "react-router-dom";
import { path } from "../api/client";
import { messageOf, useApi } from "../api/live";
import { launch } from "../api/steps";
import type { Config, Devices, Image, OffsiteBackup, RestoreChange, Volume } from "../api/types";
import * as urls from "../api/urls";
import { useRequest } from "../components/actions";
import { Check, Input, Load, Notice, Page, Select, TextArea } from "../components/basics";
import { useScope, useTargets } from "../context";
import * as format from "../format";
import { isVm } from "../instances";
import { BLANK, type Draft, type Plan, type Source, commandsOf, isComplete, planOf } from "../launch";
import * as settings from "../instanceConfig";
import { SCHEDULE } from "../protection";
import { RESTART, describeCheck, describeRestart } from "../supervision";
import { imageLabel } from "./Images";
import { LatestProgress } from "./Operations";
import { Details } from "./instancePanels";
import * as fields from "./instanceFields";
import { FailoverCost, Problems, readPrerequisites, reportProtection } from "./protection";
import { RemoteImageFields } from "./remoteImages";

const KINDS = {
  system: ["System image", "A Linux container or VM"],
  application: ["Application", "An OCI image, as for Docker"],
  iso: ["ISO", "Install a virtual machine"],
  disk: ["Disk", "A VM's qcow2, raw or VMDK file"],
  export: ["Export", "A file of an exported instance"],
  backup: ["Backup", "From a backup target"],
};
type Kind = keyof typeof KINDS;
const KIND_ICONS = {
  system: Box,
  application: AppWindow,
  iso: Disc3,
  disk: HardDrive,
  export: FileArchive,
  backup: ArchiveRestore,
};
const WORKLOADS = { container: "Container", application: "Application", vm: "Virtual machine" };
type Option = [value: string, label: string];

const REGISTRY = "registry";
const REMOTE = "remote";
const UPLOAD = "upload";
const isoId = ({ pool, name }: Pick<Volume, "pool" | "name">) => `${pool}/${name}`;

export function Launch() {
  const { api, project } = useScope();
  return (
    <Page title="Launch an instance" parent={["Instances", "/instances"]}>
      <Load from={useApi<Image[]>(api(urls.images.expanded))}>
        {(images) => <Form key={project} images={images} />}
      </Load>
    </Page>
  );
}

/** Return the source that the user has chosen, the kind of instance that it makes, and the fields for choosing it. */
function useSource(images: Image[], volumes: Volume[]) {
  const { api, inherits, may, onInstance } = useScope();
  const [kind, setKind] = useState<Kind>("system");
  const [chosen, setChosen] = useState<Partial<Record<Kind, string>>>({});
  const [file, setFile] = useState<File>();
  const [remote, setRemote] = useState({ server: "", protocol: "", alias: "" });
  const [isRemoteVm, setRemoteVm] = useState(false);
  const [reference, setReference] = useState("");
  const stored = useApi<OffsiteBackup[]>(kind === "backup" ? api(urls.offsiteBackups.expanded) : null).data;
  const backups = stored?.filter((backup) => backup.kind === "instance" && backup.status !== "Missing") ?? [];
  const isos = volumes.filter((volume) => volume.content_type === "iso");
  const isoLabel = (id: string) => {
    const members = isos.filter((volume) => isoId(volume) === id).map(settings.memberOf);
    return [id, members.join(", ")].filter(Boolean).join(" on ");
  };

  const mayDownload = !inherits("images") || may("create", "images");
  const when = (isOffered: boolean, option: Option) => (isOffered ? [option] : []);
  const local = (isOci: boolean) =>
    images
      .filter((image) => (image.properties.type === "oci") === isOci)
      .map((image): Option => [image.fingerprint, imageLabel(image) + (isVm(image) ? " (virtual machine)" : "")]);
  const options: Partial<Record<Kind, Option[]>> = {
    system: [...local(false), ...when(mayDownload, [REMOTE, "From an image server…"])],
    application: [...when(mayDownload, [REGISTRY, "From a registry…"]), ...local(true)],
    iso: [
      ...when(may("create", "storage_volumes"), [UPLOAD, "Upload a file…"]),
      ...[...new Set(isos.map(isoId))].map((id): Option => [id, isoLabel(id)]),
    ],
    backup: backups.map((backup) => [
      backup.id,
      `${backup.name}, ${format.time(backup.created_at)}, on ${backup.target}`,
    ]),
  };
  const offered = options[kind];
  const value = (offered?.find(([id]) => id === chosen[kind]) ?? offered?.[0])?.[0] ?? "";
  const choose = (id: string) => setChosen((old) => ({ ...old, [kind]: id }));
  const image = images.find((image) => image.fingerprint === value);

  const sourceOf = (): Source => {
    if (kind === "iso") return { kind, file, volume: isos.find((volume) => isoId(volume) === value) };
    if (kind === "disk" || kind === "export") return { kind, file };
    if (kind === "backup") return { kind, id: value, of: backups.find((backup) => backup.id === value)?.name ?? "" };
    if (value === REMOTE) return { kind: "remote", ...remote };
    if (value === REGISTRY) return { kind: "registry", reference: reference.trim() };
    return { kind: "image", fingerprint: value, label: image?.aliases[0]?.name ?? value.slice(0, 12) };
  };
  const makesVm = kind === "iso" || kind === "disk" || (value === REMOTE ? isRemoteVm : image && isVm(image));
  const workload: settings.Workload = makesVm ? "vm" : kind === "application" ? "application" : "container";
  const kinds = (Object.keys(KINDS) as Kind[]).filter(
    (kind) => kind !== "backup" || onInstance("can_manage_backups", "*"),
  );

  const element = (
    <>
      <div className="sources" role="radiogroup" aria-label="Source">
        {kinds.map((offer) => {
          const Icon = KIND_ICONS[offer];
          return (
            <label key={offer}>
              <Icon />
              <span>
                <strong>{KINDS[offer][0]}</strong> <small>{KINDS[offer][1]}</small>
              </span>
              <input
                type="radio"
                name="kind"
                checked={kind === offer}
                onChange={() => {
                  setKind(offer);
                  setFile(undefined);
                }}
              />
            </label>
          );
        })}
      </div>
      {offered && (
        <Select
          label={kind === "iso" ? "Installer" : kind === "backup" ? "Stored backup" : "Image"}
          required
          options={offered.length ? offered : [["", "There is none in this project"]]}
          value={value}
          onChange={(event) => choose(event.target.value)}
        />
      )}
      {value === REMOTE && <RemoteImageFields isVm={isRemoteVm} setVm={setRemoteVm} onChange={setRemote} />}
      {value === REGISTRY && (
        <Input
          label="Reference"
          required
          help="Such as nginx or ghcr.io/owner/app:1"
          value={reference}
          onChange={(event) => setReference(event.target.value)}
        />
      )}
      {(!offered || value === UPLOAD) && (
        <Input
          key={kind}
          label="File"
          type="file"
          required
          help={
            kind === "iso"
              ? "The ISO is kept as a volume. After the installation, eject the ISO on the instance's page"
              : ""
          }
          onChange={(event) => setFile(event.target.files?.[0])}
        />
      )}
    </>
  );
  return { source: sourceOf(), workload, element, choose };
}

interface PartProps {
  title: string;
  icon: LucideIcon;
  hint?: string;
  disabled?: boolean;
  children: ReactNode;
}

function Part({ title, icon: Icon, hint, disabled, children }: PartProps) {
  return (
    <fieldset className="card stack" disabled={disabled}>
      <legend>
        <Icon />
        {title} {hint && <small>{hint}</small>}
      </legend>
      {children}
    </fieldset>
  );
}

/** Return the name of what an instance is made from, as far as the user has chosen it. */
function sourceLabel(source: Source): string {
  if (source.kind === "image") return source.label;
  if (source.kind === "remote") return source.alias;
  if (source.kind === "registry") return source.reference;
  if (source.kind === "backup") return source.of && `Backup of ${source.of}`;
  return (source.kind === "iso" && source.volume?.name) || source.file?.name || "";
}

/** Return what a restore does beyond creating objects, as sentences. */
const surprises = (changes: RestoreChange[]) =>
  changes.flatMap(({ action, kind, name, used_by, warnings }) => [
    ...(action === "overwrite" ? [`The restore overwrites the ${kind} ${name}.`] : []),
    ...(used_by.length ? [`The restored instance shares the ${kind} ${name} with ${used_by.join(", ")}.`] : []),
    ...warnings.map((warning) => `Warning: ${warning}.`),
  ]);

function Form({ images }: { images: Image[] }) {
  const scope = useScope();
  const { api, link, isClustered, may, onInstance, project } = scope;
  const navigate = useNavigate();
  const request = useRequest();
  const targets = useTargets();
  const choices = fields.useChoices();
  const { source, workload, element, choose } = useSource(images, choices.volumes);
  const [typed, setDraft] = useState(BLANK);
  const [step, setStep] = useState<[text: string, fraction?: number]>([""]);
  const [isImported, setImported] = useState(false);
  const shownSurprises = useRef("");
  const change = (changed: Partial<Draft>) => setDraft((old) => ({ ...old, ...changed }));

  // The page sends the later steps, so closing it would leave half of them undone.
  useEffect(() => {
    if (!request.isBusy) return;
    const ask = (event: Event) => event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  }, [request.isBusy]);

  const mayStart = onInstance("can_update_state", "*");
  const takesProfiles = source.kind !== "disk" && !isComplete(source);
  const draft = { ...typed, start: typed.start && mayStart, profiles: takesProfiles ? typed.profiles : BLANK.profiles };
  const bind = fields.binder(draft, change);
  const profiles = draft.profiles.map((name) => choices.profiles.find((profile) => profile.name === name));
  const inherited: Devices = Object.assign({}, ...profiles.map((profile) => profile?.devices));
  const inheritedKeys = settings.inheritedConfig(choices.profiles, draft.profiles);
  const [, root] = settings.mainDevices(inherited).root;
  const pool = draft.pool || root.pool || "";
  const context = { instance: draft.name, workload, pool, member: draft.target, volumes: choices.volumes };

  let preview: Plan | undefined;
  let command: string;
  let mistake = "";
  try {
    preview = planOf(draft, source, context, inherited, inheritedKeys);
    command = commandsOf({ ...preview, name: draft.name || "NAME" }, project, isClustered);
  } catch (error) {
    mistake = messageOf(error);
    command = `# ${mistake}`;
  }
  const pools = [pool, ...Object.values({ ...preview?.devices, ...preview?.later }).flatMap((disk) => disk.pool ?? [])];
  const { data: missing, refetch } = useQuery({
    queryKey: [api(urls.offsiteBackups.status), "prerequisites", pools],
    queryFn: () => readPrerequisites(project, pools),
    enabled: !isComplete(source) && (draft.protect || draft.backups),
  });

  const approve = (changes: RestoreChange[]) => {
    const text = surprises(changes).join(" ");
    if (!text || text === shownSurprises.current) return;
    shownSurprises.current = text;
    throw new Error(`Nothing was restored yet. ${text} To go ahead, press Launch again.`);
  };
  const run = async () => {
    const plan = planOf(draft, source, context, inherited, inheritedKeys);
    const problems = plan.protect ? (await refetch({ throwOnError: true })).data!.failover : [];
    if (problems.length) throw new Error(["Nothing was changed.", ...problems.map((lack) => lack.message)].join(" "));
    await launch(plan, {
      project,
      isImported,
      approve,
      report: (...reported) => setStep(reported),
      onProtecting: (operation) => reportProtection({ name: plan.name, project }, operation),
      onKept: () => {
        if (plan.upload) choose(isoId(plan.upload));
        else setImported(true);
      },
    });
    navigate(link(path`/instances/${plan.name}`));
  };
  const onSubmit = (event: FormEvent) => {
    event.preventDefault();
    void request.run(run, `Created instance ${draft.name}`);
  };

  const fromProfiles = isComplete(source) ? "As it was" : `${root.pool ?? "None"} (from profiles)`;
  return (
    <form className="launch" onSubmit={onSubmit}>
      <fieldset className="plain stack" disabled={request.isBusy}>
        <Part title="What and where" icon={Box} disabled={isImported}>
          <Input
            label="Name"
            required
            autoFocus
            pattern="[A-Za-z]([A-Za-z0-9\-]*[A-Za-z0-9])?"
            maxLength={63}
            help="Letters, digits and hyphens, starting with a letter"
            {...bind("name")}
          />
          {element}
          <div className="columns">
            {targets.length > 0 && (
              <Select label="Member" options={[["", "Let the cluster choose"], ...targets]} {...bind("target")} />
            )}
            <Select label="Storage pool" options={[["", fromProfiles], ...choices.pools]} {...bind("pool")} />
          </div>
          {isComplete(source) && <small>The instance gets back its original settings, devices and protection.</small>}
        </Part>
        {!isComplete(source) && (
          <>
            <Resources {...{ draft, change, workload, inherited, inheritedKeys, choices }} />
            {may("view", "storage_volumes") && (
              <Part title="Volumes" icon={Database} hint="For data that outlasts the instance">
                <fields.RowList
                  noun="volume"
                  rows={draft.volumes}
                  blank={fields.BLANK_VOLUME}
                  onChange={(volumes) => change({ volumes })}
                >
                  {(props) => <fields.VolumeFields {...props} context={context} pools={choices.pools} />}
                </fields.RowList>
              </Part>
            )}
            {settings.permits(choices.restrictions, "devices.proxy") && <Ports {...{ draft, change, workload }} />}
            {source.kind !== "iso" && <Inside {...{ draft, change, workload }} />}
            <Part title="Restarts and health" icon={HeartPulse}>
              <fields.SupervisionFields
                row={draft.supervision}
                change={(changed) => change({ supervision: { ...draft.supervision, ...changed } })}
                workload={workload}
                inherited={inheritedKeys}
              />
            </Part>
            <Part title="Protection" icon={ShieldCheck}>
              {isClustered && (
                <Flag label="Protect it with failover and backups" name="protect" {...{ draft, change }} />
              )}
              {draft.protect && <FailoverCost />}
              {draft.protect && draft.volumes.length > 0 && (
                <small>Instances that share its volumes are protected too.</small>
              )}
              {!draft.protect && <Flag label="Back it up daily" name="backups" {...{ draft, change }} />}
              <Flag label="Lock it against deletion" name="lock" {...{ draft, change }} />
              {draft.protect && <Problems problems={missing?.failover ?? []} />}
              {(draft.protect || draft.backups) && <Problems problems={missing?.backups ?? []} />}
            </Part>
          </>
        )}
        {takesProfiles && choices.profiles.length > 1 && <Profiles {...{ draft, change, choices }} />}
        <details className="card">
          <summary>Equivalent commands</summary>
          <pre className="commands">{command}</pre>
        </details>
      </fieldset>
      <div className="card stack outcome">
        <div className="summary">
          <h2>Summary</h2>
          <Details
            items={[
              ["Name", draft.name],
              ["Type", !isComplete(source) && WORKLOADS[workload]],
              ["Source", sourceLabel(source)],
              ["Member", isClustered && (draft.target || "Automatic")],
              ["Pool", isComplete(source) ? draft.pool : pool],
              ...(preview && !isComplete(source) ? summaryOf(preview, inherited, inheritedKeys) : []),
            ]}
          />
          {mistake && !request.error && <small>The form is not complete yet: {mistake}.</small>}
        </div>
        {request.error && (
          <Notice kind="bad">
            <p>{request.error}</p>
            {isImported && (
              <p>
                The instance's data has arrived, and is kept. Press Launch to try again, or{" "}
                <Link to={link(path`/instances/${draft.name}`)}>open {draft.name}</Link>.
              </p>
            )}
          </Notice>
        )}
        <div className="row">
          <button className="primary" aria-busy={request.isBusy} disabled={request.isBusy || choices.isLoading}>
            {!request.isBusy && <Rocket />}
            Launch
          </button>
          {mayStart && !request.isBusy && <Flag label="Start it" name="start" {...{ draft, change }} />}
          {request.isBusy && (
            <>
              <span role="status">{step[0]}</span>
              {step[1] === undefined ? (
                <LatestProgress description="Creating instance" />
              ) : (
                <progress aria-label={step[0]} value={step[1]} />
              )}
            </>
          )}
        </div>
      </div>
    </form>
  );
}

/** Return what a plan gives an instance, together with the devices and keys of its profiles. */
function summaryOf(plan: Plan, inherited: Devices, inheritedKeys: Config): [label: string, text: string][] {
  const config = { ...inheritedKeys, ...plan.config, ...plan.last };
  const devices = { ...inherited, ...plan.devices, ...plan.later };
  const list = (describe: (device: Config) => string | undefined) =>
    Object.values(devices).map(describe).filter(Boolean).join(", ");
  const backups = plan.last[SCHEDULE] ? "Daily backups" : "";
  return [
    ["Network", list((device) => (device.type === "nic" ? settings.networkOf(device) : ""))],
    ["CPUs", config["limits.cpu"]],
    ["Memory", settings.showSize(config["limits.memory"])],
    ["Volumes", list(settings.volumeName)],
    ["Ports", list((device) => settings.portRow(device)?.host)],
    ["Restarts", config[RESTART] && describeRestart(config[RESTART])],
    ["Health check", describeCheck(config)],
    ["Protection", plan.protect ? "Failover and backups" : backups],
  ];
}

interface Props {
  draft: Draft;
  change: (fields: Partial<Draft>) => void;
}
type WithWorkload = Props & { workload: settings.Workload };

function Flag({
  label,
  name,
  draft,
  change,
}: Props & { label: string; name: "protect" | "backups" | "lock" | "start" }) {
  return <Check label={label} checked={draft[name]} onChange={(event) => change({ [name]: event.target.checked })} />;
}

function Resources({
  draft,
  change,
  workload,
  inherited,
  inheritedKeys: config,
  choices,
}: WithWorkload & { inherited: Devices; inheritedKeys: Config; choices: fields.Choices }) {
  const bind = fields.binder(draft, change);
  const makesVm = workload === "vm";
  const { root, nic } = settings.mainDevices(inherited);
  const { isClustered } = useScope();
  const network = settings.networkOf(nic[1]) ?? nic[1].nictype ?? "None";
  return (
    <Part title="Resources and network" icon={Cpu}>
      <div className="cells">
        <Input label="CPUs" placeholder={config["limits.cpu"] ?? (makesVm ? "1" : "No limit")} {...bind("cpus")} />
        <fields.SizeInput
          label="Memory"
          initial={draft.memory}
          placeholder={settings.showSize(config["limits.memory"]) || (makesVm ? "1 GiB" : "No limit")}
          onChange={(memory) => change({ memory })}
        />
        <fields.SizeInput
          label="Disk size"
          initial={draft.size}
          placeholder={settings.showSize(root[1].size) || "Default"}
          onChange={(size) => change({ size })}
        />
      </div>
      <div className="columns">
        <Select
          label="Network"
          options={[["", `${network} (from profiles)`], ...choices.networks]}
          help={
            draft.network.startsWith(settings.HOST_BRIDGE)
              ? `The instance gets its address from that bridge's network, for example by DHCP${isClustered ? ". Each member that may run the instance needs a bridge of this name" : ""}`
              : undefined
          }
          {...bind("network")}
        />
        {makesVm && (
          <Select
            label="Firmware"
            options={[
              ["", "Default (UEFI with Secure Boot)"],
              ["uefi", "UEFI without Secure Boot"],
              ["bios", "Legacy BIOS"],
            ]}
            {...bind("firmware")}
          />
        )}
      </div>
    </Part>
  );
}

function Ports({ draft, change, workload }: WithWorkload) {
  return (
    <Part title="Published ports" icon={Network} hint="Reach the instance at its member's address">
      <fields.RowList noun="port" rows={draft.ports} blank={fields.BLANK_PORT} onChange={(ports) => change({ ports })}>
        {(props) => <fields.PortFields {...props} isVm={workload === "vm"} />}
      </fields.RowList>
      {workload === "vm" && draft.ports.length > 0 && (
        <Input
          label="Static IPv4 address"
          required
          help="The ports of a virtual machine lead to an unused address of its bridge"
          {...fields.binder(draft, change)("address")}
        />
      )}
    </Part>
  );
}

/** The fields for what runs in the instance. */
function Inside({ draft, change, workload }: WithWorkload) {
  const bind = fields.binder(draft, change);
  return (
    <>
      {workload !== "vm" && (
        <Part title="Environment" icon={Variable} hint="Variables for its programs">
          {workload === "application" && (
            <Input label="Command" placeholder="The image's command" {...bind("command")} />
          )}
          <fields.RowList
            noun="variable"
            rows={draft.variables}
            blank={fields.BLANK_VARIABLE}
            onChange={(variables) => change({ variables })}
          >
            {(props) => <fields.VariableFields {...props} />}
          </fields.RowList>
        </Part>
      )}
      {workload !== "application" && (
        <Part title="Login" icon={KeyRound}>
          <TextArea
            label="Public SSH keys"
            rows={2}
            placeholder="ssh-ed25519 AAAA…"
            help="One per line. The image needs cloud-init and an SSH server"
            {...bind("sshKeys")}
          />
          <div className="columns">
            <Input label="SSH user" placeholder="root" {...bind("sshUser")} />
            <TextArea label="cloud-init user data" rows={2} placeholder="#cloud-config" {...bind("userData")} />
          </div>
        </Part>
      )}
    </>
  );
}

function Profiles({ draft, change, choices }: Props & { choices: fields.Choices }) {
  const set = (name: string, isOn: boolean) =>
    change({ profiles: [...draft.profiles.filter((profile) => profile !== name), ...(isOn ? [name] : [])] });
  return (
    <Part title="Profiles" icon={Layers}>
      <div className="row">
        {choices.profiles.map(({ name }) => (
          <Check
            key={name}
            label={name}
            checked={draft.profiles.includes(name)}
            onChange={(event) => set(name, event.target.checked)}
          />
        ))}
      </div>
    </Part>
  );
}
