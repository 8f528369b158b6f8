/** The cards of an instance's overview. Each shows what is set, and has the forms that change it or add to it. */

import {
  Cpu,
  Database,
  Disc3,
  HeartPulse,
  Network,
  Pencil,
  Plus,
  Scaling,
  ShieldCheck,
  SlidersHorizontal,
  Trash2,
  Unplug,
  Variable,
} from "lucide-react";
import { Fragment, type ReactNode, useState } from "react";
import { Link } from "react-router-dom";
import { call, path } from "../api/client";
import { createVolume, removeDevices, urlOf, withUndo } from "../api/steps";
import type { Config, Devices, Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { DialogAction, type Values } from "../components/actions";
import { Ago, Badge, Input, Notice, Select } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";
import * as settings from "../instanceConfig";
import { FAILOVER, LOCK, SCHEDULE, SCHEDULES, explanationOf } from "../protection";
import { isTrue } from "../rights";
import * as supervision from "../supervision";
import { ReplicaAge, lastFailover } from "./Cluster";
import { describeCopy } from "./DivergedData";
import { ChangePool } from "./instanceCopies";
import * as fields from "./instanceFields";
import { type Detail, Details, Panel, withNote } from "./instancePanels";
import { AddFixedAddress, BackupsAndLock, Protect, Unprotect, useProtection } from "./protection";

interface Shown {
  instance: Instance;
  state?: InstanceState;
}
type Props = Shown & { choices: fields.Choices; mayEdit: boolean };
type Device = [name: string, keys: Config];

const EDIT = (
  <>
    <Pencil />
    Edit
  </>
);

const patch = (instance: Instance, body: { config?: Config; devices?: Devices }) =>
  call("PATCH", urlOf(instance), body);
const devicesOf = (instance: Instance, type: string) =>
  Object.entries(instance.expanded_devices).filter(([, device]) => device.type === type);

/** A form's rows are kept in its dialog, so that each opening starts afresh. They reach `run` as JSON. */
function Held<T>({ initial, children }: { initial: T; children: (value: T, set: (value: T) => void) => ReactNode }) {
  const [value, set] = useState(initial);
  return (
    <>
      {children(value, set)}
      <input type="hidden" name="held" value={JSON.stringify(value)} />
    </>
  );
}
const held = <T,>({ text }: Values): T => JSON.parse(text("held"));

/** The cards in columns. `children` is a further card for the first column. */
export function InstanceSettings({ children, ...shown }: Shown & { children: ReactNode }) {
  const props = {
    ...shown,
    choices: fields.useChoices(),
    mayEdit: useScope().onInstance("can_edit", shown.instance.name),
  };
  return (
    <div className="instance-panels">
      <div>
        <Protection {...props} />
      </div>
      <div>
        <Connections {...props} />
        <Storage {...props} />
      </div>
      <div>
        <Settings {...props} />
        {children}
      </div>
    </div>
  );
}

function Protection({ instance, state, choices, mayEdit }: Props) {
  const { isClustered } = useScope();
  const { data: now, error } = useProtection(instance, "page");
  const config = instance.expanded_config;
  const failover = state?.failover;
  const isProtected = isTrue(config[FAILOVER]);
  const origin = (key: string) => settings.originOf(instance, choices.profiles, "config", key);
  const schedule = config[SCHEDULE] ?? now?.backups[0]?.schedule;
  const isInherited = schedule && !config[SCHEDULE] && !instance.ephemeral;
  const scheduler = now?.project?.[SCHEDULE] ? "From the project" : "From the server";
  const backups = now?.backups.filter((row) => row.last_backup_at || (schedule && row.status !== "Excluded")) ?? [];
  const actions = mayEdit && (
    <>
      {!isProtected && <Protect instance={instance} />}
      {now && (
        <Menu name="Edit protection" face={EDIT}>
          <BackupsAndLock instance={instance} group={now.instances} />
          {isProtected && !now.addresses.length && <AddFixedAddress instance={instance} now={now} />}
          {(isProtected || now.addresses.length > 0) && <Unprotect instance={instance} now={now} />}
        </Menu>
      )}
    </>
  );
  const status = failover ? withNote(<Badge>{failover.status}</Badge>, failover.message || origin(FAILOVER)) : "On";
  return (
    <Panel title="Protection" icon={ShieldCheck} actions={actions}>
      {error && (
        <Notice kind="warn">The instance's backups and fixed address could not be read: {error.message}</Notice>
      )}
      <Details
        items={[
          [
            "Failover",
            isProtected
              ? status
              : isClustered && withNote("Off", `The instance stays down while ${instance.location} is down`),
          ],
          ["Replica", failover?.standby && <ReplicaAge status={failover} withStandby />],
          ["Fails over with", failover?.group.join(", ")],
          ["Left behind by a failover", failover?.bound_addresses?.join(". ")],
          ["Last failover", failover && lastFailover(failover)],
          ["Diverged data", failover?.diverged.map((copy) => `${copy.name}: ${describeCopy(copy)}`).join(". ")],
          ...(now?.addresses ?? []).map((fixed, index): Detail => [
            index ? `Fixed address ${index + 1}` : "Fixed address",
            withNote(fixed.address, `Forwards ${fixed.targets.join(", ")}, on ${fixed.network}`),
          ]),
          [
            "Backups",
            schedule !== undefined &&
              withNote(
                SCHEDULES[schedule] ?? (schedule || "Not scheduled"),
                isInherited ? scheduler : origin(SCHEDULE),
              ),
          ],
          ...backups.map((row): Detail => [
            row.target ? `Last backup to ${row.target}` : "Last backup",
            withNote(
              <>
                <Badge>{row.status}</Badge> <Ago time={row.last_backup_at} />
              </>,
              explanationOf(row),
            ),
          ]),
          ["Not in any backup", backups[0]?.uncovered.join("; ")],
          ["Deletion", withNote(isTrue(config[LOCK]) && "Locked", origin(LOCK))],
        ]}
      />
    </Panel>
  );
}

const AUTOSTART: Config = { true: "Always", false: "Never" };
const autostartOf = (keys: Config) => (keys["boot.autostart"] ? String(isTrue(keys["boot.autostart"])) : "");

function Settings(props: Props) {
  const { instance, state, choices, mayEdit } = props;
  const config = instance.expanded_config;
  const workload = settings.workloadOf(instance);
  const origin = (key: string) => settings.originOf(instance, choices.profiles, "config", key);
  const detail = (label: string, key: string, value: string): Detail => [label, withNote(value, origin(key))];
  const restart = config[supervision.RESTART];
  const probe = supervision.PROBES.map(supervision.probeKey).find((key) => config[key]) ?? "healthcheck";
  // The values are often passwords, so only the form shows them.
  const variables = settings.variableRows(config).map(({ name }) => name);
  const actions = (
    <Menu name="Edit settings" face={EDIT}>
      <EditResources {...props} />
      <EditSupervision {...props} />
      {(workload !== "vm" || variables.length > 0) && <EditVariables {...props} />}
    </Menu>
  );
  return (
    <Panel title="Settings" icon={SlidersHorizontal} actions={mayEdit && actions}>
      <Details
        empty="No limits, restart policy, health check or variables are set."
        items={[
          detail("CPUs", "limits.cpu", config["limits.cpu"]),
          detail("Memory limit", "limits.memory", settings.showSize(config["limits.memory"])),
          detail("Starts with its host", "boot.autostart", AUTOSTART[autostartOf(config)]),
          detail("Restarts", supervision.RESTART, restart && supervision.describeRestart(restart)),
          detail(
            "Health check",
            probe,
            supervision.describeCheck(config) || (state?.health ? "That of its image" : ""),
          ),
          ["Variables", variables.length > 0 && <code>{variables.join(", ")}</code>],
        ]}
      />
    </Panel>
  );
}

function EditResources({ instance }: Props) {
  const { config } = instance;
  const isVm = settings.workloadOf(instance) === "vm";
  const help = "If empty, the value from the profiles applies, or else the default";
  return (
    <DialogAction
      label="Resources"
      icon={Cpu}
      submit="Save"
      title={`Resources of ${instance.name}`}
      done="Saved"
      run={({ form }) => patch(instance, { config: Object.fromEntries(form) as Config })}
    >
      <Input label="CPUs" name="limits.cpu" defaultValue={config["limits.cpu"]} help={help} />
      <fields.SizeInput
        label="Memory"
        name="limits.memory"
        initial={config["limits.memory"] ?? ""}
        help={isVm ? `${help}. An increase beyond the amount at boot takes effect at the next start` : help}
      />
      <Select
        label="Start with its host"
        name="boot.autostart"
        defaultValue={autostartOf(config)}
        options={[["", "As its profiles say, or if it was running"], ...Object.entries(AUTOSTART)]}
      />
    </DialogAction>
  );
}

function EditSupervision({ instance, choices }: Props) {
  const inherited = settings.inheritedConfig(choices.profiles, instance.profiles);
  return (
    <DialogAction
      label="Restarts and health check"
      icon={HeartPulse}
      submit="Save"
      title={`Restarts and health check of ${instance.name}`}
      done="Saved"
      run={(values) => patch(instance, { config: supervision.changedKeys(instance.config, held(values), inherited) })}
    >
      <Held initial={supervision.supervisionOf(instance.config)}>
        {(row, set) => (
          <fields.SupervisionFields
            row={row}
            change={(more) => set({ ...row, ...more })}
            workload={settings.workloadOf(instance)}
            inherited={inherited}
          />
        )}
      </Held>
    </DialogAction>
  );
}

function EditVariables({ instance }: Props) {
  const save = async (values: Values) =>
    patch(instance, { config: settings.variableKeys(held(values), settings.workloadOf(instance), instance.config) });
  return (
    <DialogAction
      label="Variables"
      icon={Variable}
      submit="Save"
      title={`Variables of ${instance.name}`}
      done="Saved"
      run={save}
    >
      <Held initial={settings.variableRows(instance.config)}>
        {(own, set) => (
          <fields.RowList noun="variable" rows={own} blank={fields.BLANK_VARIABLE} onChange={set}>
            {(props) => <fields.VariableFields {...props} />}
          </fields.RowList>
        )}
      </Held>
      <small>Running programs get the new variables at their next start.</small>
    </DialogAction>
  );
}

const REMOVAL_ICONS = { Eject: Disc3, Detach: Unplug, Remove: Trash2 };

/** A button that removes a device. A device that comes from a profile is masked instead. */
function RemoveDevice({
  instance,
  choices,
  name,
  label,
  what,
  children,
}: Props & Record<"name" | "what" | "children", string> & { label: keyof typeof REMOVAL_ICONS }) {
  const isInherited =
    !Object.hasOwn(instance.devices, name) ||
    choices.profiles.some(
      (profile) => instance.profiles.includes(profile.name) && Object.hasOwn(profile.devices, name),
    );
  return (
    <DialogAction
      label={label}
      name={`${label} ${what}`}
      icon={REMOVAL_ICONS[label]}
      kind="danger"
      title={`${label} ${what}?`}
      run={() =>
        isInherited ? patch(instance, { devices: { [name]: { type: "none" } } }) : removeDevices(instance, [name])
      }
    >
      <p>{children}</p>
    </DialogAction>
  );
}

const notes = (...texts: string[]) => texts.filter(Boolean).map((text) => <div key={text}>{text}</div>);
const originText = ({ instance, choices }: Props, name: string) =>
  settings.originOf(instance, choices.profiles, "devices", name);

function Storage(props: Props) {
  const { instance, state, choices, mayEdit } = props;
  const { api, link, may } = useScope();
  const member = settings.memberOf(instance);
  const [rootName, root] = settings.mainDevices(instance.expanded_devices).root;
  const workload = settings.workloadOf(instance);
  const context = { instance: instance.name, workload, pool: root.pool, member, volumes: choices.volumes };
  const volumeOf = (device: Config) =>
    settings
      .namesakes(choices.volumes, device.pool, settings.volumeName(device))
      .find((volume) => settings.isOn(volume, member));
  const sizeOf = (device: Config) => volumeOf(device)?.config.size ?? device.size ?? "";
  const placeOf = ([name, device]: Device) =>
    name === rootName
      ? "Root disk"
      : (device.path ?? (volumeOf(device)?.content_type === "iso" ? "CD-ROM" : `Drive ${name}`));

  const attach = (values: Values) =>
    withUndo(async (undo) => {
      const [volume] = settings.attachmentsOf([held(values)], context);
      const devices = settings.named([volume.device], instance.expanded_devices);
      await createVolume(instance, volume, undo);
      await patch(instance, { devices });
    });
  const resize = ([name, device]: Device, size: string) => {
    if (name === rootName) return patch(instance, { devices: { [name]: settings.withoutEmpty({ ...device, size }) } });
    const url = api(urls.volumes.one(device.pool, settings.volumeName(device)), { target: member });
    return call("PATCH", url, { config: { size } });
  };
  const actions = (row: Device) => {
    const [name, device] = row;
    const volume = volumeOf(device);
    const isIso = volume?.content_type === "iso";
    const what = name === rootName ? "the root disk" : (volume?.name ?? name);
    // The installer starts again until it is ejected, so that is not hidden in a menu.
    if (isIso)
      return (
        <RemoveDevice {...props} name={name} label="Eject" what={what}>
          The data is kept.
        </RemoveDevice>
      );
    return (
      <Menu name={`Actions for ${what}`}>
        {(name === rootName || (volume && may("edit", "storage_volumes"))) && (
          <DialogAction
            label="Resize"
            icon={Scaling}
            title={`Resize ${what}`}
            done={`Resized ${what}`}
            run={({ text }) => resize(row, text("size"))}
          >
            <fields.SizeInput label="Size" name="size" initial={sizeOf(device)} placeholder="Default" />
          </DialogAction>
        )}
        {name === rootName ? (
          <ChangePool instance={instance} pools={choices.pools.filter((pool) => pool !== root.pool)} />
        ) : (
          <RemoveDevice {...props} name={name} label="Detach" what={what}>
            {device.source === "tmpfs:" ? "Its files are lost." : "The data is kept."}
          </RemoveDevice>
        )}
      </Menu>
    );
  };
  const add = may("view", "storage_volumes") && (
    <DialogAction label="Add volume" icon={Plus} submit="Add" title={`Add a volume to ${instance.name}`} run={attach}>
      <Held initial={fields.BLANK_VOLUME}>
        {(row, set) => (
          <fields.VolumeFields
            row={row}
            change={(more) => set({ ...row, ...more })}
            context={context}
            pools={choices.pools}
          />
        )}
      </Held>
      <small>A volume that does not exist yet is created. The volume remains when the instance is deleted.</small>
    </DialogAction>
  );
  const source = ([name, device]: Device) => {
    const volume = volumeOf(device);
    if (!volume)
      return name === rootName ? `Pool ${device.pool}` : [device.pool, device.source].filter(Boolean).join("/");
    const page = path`/volumes/${volume.pool}/${volume.location || "none"}/${volume.name}`;
    return <Link to={link(page)}>{`${volume.pool}/${volume.name}`}</Link>;
  };
  const size = ([name, device]: Device) => {
    const { usage = 0, total = 0, measured_at } = state?.disk?.[name] ?? {};
    const limit = settings.showSize(sizeOf(device)) || (total > 0 ? format.bytes(total) : "");
    // The top of the page has the usage of the root disk.
    if (usage > 0 && name !== rootName)
      return `${format.bytes(usage)} ${limit ? `of ${limit}` : "used"}${format.estimateAge(measured_at)}`;
    return limit;
  };
  const disks = devicesOf(instance, "disk").sort(([a], [b]) => Number(b === rootName) - Number(a === rootName));
  return (
    <Panel title="Storage" icon={Database} actions={mayEdit && add}>
      <Details
        empty="The instance has no disks."
        items={disks.map((row) => [
          placeOf(row),
          withNote(source(row), notes(size(row), originText(props, row[0]))),
          mayEdit && actions(row),
        ])}
      />
    </Panel>
  );
}

/** The network interfaces and the ports that are published on the host. */
function Connections(props: Props) {
  const { instance, choices, mayEdit } = props;
  const nics = devicesOf(instance, "nic");
  const first: Device = [settings.freeName("eth0", Object.keys(instance.expanded_devices)), {}];
  const add = async (values: Values) =>
    patch(instance, {
      devices: settings.named(
        [settings.portDevice(held(values), settings.workloadOf(instance))],
        instance.expanded_devices,
      ),
    });
  const actions = (
    <>
      {!nics.length && choices.networks.length > 0 && <EditNic {...props} nic={first} />}
      {settings.permits(choices.restrictions, "devices.proxy") && (
        <DialogAction label="Add port" icon={Plus} submit="Add" title={`Publish a port of ${instance.name}`} run={add}>
          <PortForm instance={instance} initial={fields.BLANK_PORT} />
        </DialogAction>
      )}
    </>
  );
  return (
    <Panel title="Network" icon={Network} actions={mayEdit && actions}>
      <Details
        empty="The instance is not connected to any network."
        items={[
          ...nics.map((nic) => nicDetail(props, nic)),
          ...devicesOf(instance, "proxy").map((proxy) => portDetail(props, proxy)),
        ]}
      />
    </Panel>
  );
}

function nicDetail(props: Props, [name, nic]: Device): Detail {
  const { instance, state, mayEdit } = props;
  const hwaddr = nic.hwaddr ?? instance.config[`volatile.${name}.hwaddr`];
  const live = Object.values(state?.network ?? {}).find((found) => found.hwaddr === hwaddr)?.addresses ?? [];
  const fixed = [nic["ipv4.address"], nic["ipv6.address"]].filter(Boolean);
  const all = new Set([...fixed, ...live.filter(({ scope }) => scope === "global").map(({ address }) => address)]);
  const addresses = [...all].map((address) => (
    <div key={address}>
      {/* An IPv6 address wraps only after a colon. */}
      {address.split(/(?<=:)/).map((group, index) => (
        <Fragment key={index}>
          {group}
          <wbr />
        </Fragment>
      ))}
      {fixed.includes(address) && " (static)"}
    </div>
  ));
  return [
    name,
    withNote(
      all.size ? addresses : <span className="muted">No address at present</span>,
      notes(`On ${settings.networkOf(nic) ?? `a ${nic.nictype} link`}`, originText(props, name)),
    ),
    mayEdit && (
      <Menu name={`Actions for ${name}`}>
        <EditNic {...props} nic={[name, nic]} />
      </Menu>
    ),
  ];
}

/** Changes a NIC, or adds it if it has no keys yet. */
function EditNic({ instance, choices, nic: [name, nic] }: Props & { nic: Device }) {
  const current = settings.networkOf(nic) ?? nic.nictype;
  const kept: [string, string][] = current ? [["", current]] : [];
  const save = ({ text }: Values) =>
    patch(instance, { devices: { [name]: settings.changedNic(nic, text("network"), text("address")) } });
  return (
    <DialogAction
      label={current ? "Edit" : "Connect"}
      icon={current ? Pencil : Plus}
      submit="Save"
      title={`Network of ${name}`}
      done="Saved"
      run={save}
    >
      <Select
        label="Network"
        name="network"
        options={[...kept, ...choices.networks.filter(([network]) => !settings.isConnected(nic, network))]}
      />
      <Input
        label="Static IPv4 address"
        name="address"
        defaultValue={nic["ipv4.address"]}
        help="If empty, the network assigns an address. A change interrupts the instance's connections"
      />
    </DialogAction>
  );
}

function PortForm({ instance, initial }: { instance: Instance; initial: settings.PortRow }) {
  const isVm = settings.workloadOf(instance) === "vm";
  return (
    <>
      <Held initial={initial}>
        {(row, set) => <fields.PortFields row={row} change={(more) => set({ ...row, ...more })} isVm={isVm} />}
      </Held>
      {isVm && <small>A virtual machine first needs a static address on a bridge.</small>}
    </>
  );
}

function portDetail(props: Props, [name, old]: Device): Detail {
  const { instance, mayEdit } = props;
  const port = settings.portRow(old);
  const what = port ? `port ${port.host}/${port.protocol}` : name;
  const change = async (values: Values) => {
    const row = held<settings.PortRow>(values);
    const { listen, keep_source } = settings.portDevice(row, settings.workloadOf(instance));
    const connect = old.connect.replace(/^\w+/, row.protocol).replace(/[^:]+$/, row.port.trim());
    const device: Config = { ...old, listen, connect };
    if (!keep_source && listen !== old.listen) delete device.keep_source; // The new address cannot have it.
    await patch(instance, { devices: { [name]: device } });
  };
  const actions = (
    <Menu name={`Actions for ${what}`}>
      {port && (
        <DialogAction label="Edit" icon={Pencil} submit="Save" title={`Edit ${what}`} run={change}>
          <PortForm instance={instance} initial={port} />
        </DialogAction>
      )}
      <RemoveDevice {...props} name={name} label="Remove" what={what}>
        The service can then no longer be reached on this port.
      </RemoveDevice>
    </Menu>
  );
  const origin = originText(props, name);
  if (!port) return [name, withNote(`${old.listen} → ${old.connect}`, origin), mayEdit && actions];
  return [
    `Port ${port.host}/${port.protocol}${port.address && ` on ${port.address}`}`,
    withNote(`To port ${port.port} inside`, origin),
    mayEdit && actions,
  ];
}
