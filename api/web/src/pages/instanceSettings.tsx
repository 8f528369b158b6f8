/** The sections of an instance's overview. Each shows the effective values and their origins, and has its forms. */

import { type ReactNode, useState } from "react";
import { Link } from "react-router-dom";
import { call, path } from "../api/client";
import { createVolume, removeDevices, urlOf, withUndo } from "../api/steps";
import type { Config, Devices, Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { DialogAction, type Values } from "../components/actions";
import { Badge, Facts, Input, Notice, Section, Select } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";
import { FAILOVER, LOCK, SCHEDULE, SCHEDULES, explanationOf } from "../protection";
import { isTrue } from "../rights";
import * as settings from "../instanceConfig";
import { endpointsOf } from "../usage";
import { ChangePool } from "./instanceCopies";
import * as fields from "./instanceFields";
import { AddFixedAddress, BackupsAndLock, Protect, Unprotect, useProtection } from "./protection";

interface Shown {
  instance: Instance;
  state?: InstanceState;
}
type Props = Shown & { choices: fields.Choices; mayEdit: boolean };
type Device = [name: string, keys: Config];
type Fact = [label: string, value: ReactNode];

const patch = (instance: Instance, body: { config?: Config; devices?: Devices }) =>
  call("PATCH", urlOf(instance), body);
const devicesOf = (instance: Instance, type: string) =>
  Object.entries(instance.expanded_devices).filter(([, device]) => device.type === type);

const withOrigin = (value: ReactNode, origin: string) => (
  <>
    {value} <small className="origin">{origin}</small>
  </>
);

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

export function LastFailure({ instance: { name, failure }, state }: Shown) {
  const { link, onInstance } = useScope();
  const status = failure?.exit_status ?? state?.exit_status;
  if (!failure && status === undefined) return null;
  const logs = onInstance("can_access_console", name) && (
    <Link to={link(path`/instances/${name}/logs`)}>Read its output</Link>
  );
  return (
    <Section title={failure ? "Last failure" : "Last exit"} actions={logs}>
      <Facts
        items={[
          ["Cause", failure?.reason],
          ["Time", failure && format.time(failure.at)],
          ["Restarts in a row", failure?.restarts || undefined],
          ["Last exit status", status?.toString()],
        ]}
      />
    </Section>
  );
}

/** `failover` has the facts of the failover status, of which the first is that status itself. */
export function ProtectionSection({
  instance,
  failover: [[, status], ...more],
}: {
  instance: Instance;
  failover: Fact[];
}) {
  const { profiles } = fields.useChoices();
  const { data: now, error } = useProtection(instance, "page");
  const config = instance.expanded_config;
  const origin = (key: string) => settings.originOf(instance, profiles, "config", key);
  const schedule = config[SCHEDULE] ?? now?.backups[0]?.schedule;
  const isInherited = schedule && !config[SCHEDULE] && !instance.ephemeral;
  const scheduler = isInherited
    ? now?.project?.[SCHEDULE]
      ? "From the project"
      : "From the server"
    : origin(SCHEDULE);
  const backups = now?.backups.filter((one) => one.last_backup_at || (schedule && one.status !== "Excluded")) ?? [];
  const mayEdit = useScope().onInstance("can_edit", instance.name);
  const actions = mayEdit && (
    <>
      {!isTrue(config[FAILOVER]) && <Protect instance={instance} />}
      {now && isTrue(config[FAILOVER]) && !now.addresses.length && <AddFixedAddress instance={instance} now={now} />}
      {now && (isTrue(config[FAILOVER]) || now.addresses.length > 0) && <Unprotect instance={instance} now={now} />}
      {now && <BackupsAndLock instance={instance} group={now.instances} />}
    </>
  );
  return (
    <Section title="Protection" actions={actions}>
      {error && <Notice kind="warn">Its backups and fixed address could not be read: {error.message}</Notice>}
      <Facts
        items={[
          ["Failover", withOrigin(isTrue(config[FAILOVER]) ? status || "On" : "Off", origin(FAILOVER))],
          [
            "Backups",
            schedule !== undefined && withOrigin(SCHEDULES[schedule] ?? (schedule || "Not scheduled"), scheduler),
          ],
          ...backups.map((one): Fact => [
            one.target ? `Last backup to ${one.target}` : "Last backup",
            withOrigin(
              <>
                <Badge>{one.status}</Badge> {format.time(one.last_backup_at) || "Never"}
              </>,
              explanationOf(one),
            ),
          ]),
          ["Not in any backup", backups[0]?.uncovered.join("; ")],
          ...(now?.addresses ?? []).map((fixed, index): Fact => [
            index ? `Fixed address ${index + 1}` : "Fixed address",
            withOrigin(fixed.address, `Forwards ${fixed.targets.join(", ")}, on ${fixed.network}`),
          ]),
          ["Deletion", withOrigin(isTrue(config[LOCK]) ? "Locked" : "Allowed", origin(LOCK))],
          ...more,
        ]}
      />
    </Section>
  );
}

export function InstanceSettings(shown: Shown) {
  const props = {
    ...shown,
    choices: fields.useChoices(),
    mayEdit: useScope().onInstance("can_edit", shown.instance.name),
  };
  return (
    <>
      <Resources {...props} />
      <Storage {...props} />
      <Addresses {...props} />
      <Ports {...props} />
      <Environment {...props} />
    </>
  );
}

const AUTOSTART: Config = { true: "Always", false: "Never", "": "If it was running" };

function Resources({ instance, choices, mayEdit }: Props) {
  const { config, expanded_config: expanded } = instance;
  const isVm = settings.workloadOf(instance) === "vm";
  const fact = (key: string, value: string) =>
    withOrigin(value, settings.originOf(instance, choices.profiles, "config", key));
  const autostart = (keys: Config) => (keys["boot.autostart"] ? String(isTrue(keys["boot.autostart"])) : "");
  const help = "If empty, that of its profiles applies, or the default";
  const edit = (
    <DialogAction
      label="Edit"
      name="Edit resources"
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
        help={isVm ? `${help}. More than it has booted with takes effect at its next start` : help}
      />
      <Select
        label="Start with its host"
        name="boot.autostart"
        defaultValue={autostart(config)}
        options={[
          ["", "As its profiles say, or if it was running"],
          ["true", AUTOSTART.true],
          ["false", AUTOSTART.false],
        ]}
      />
    </DialogAction>
  );
  return (
    <Section title="Resources" actions={mayEdit && edit}>
      <Facts
        items={[
          ["CPUs", fact("limits.cpu", expanded["limits.cpu"] ?? (isVm ? "1" : "No limit"))],
          [
            "Memory",
            fact("limits.memory", settings.showSize(expanded["limits.memory"]) || (isVm ? "1 GiB" : "No limit")),
          ],
          ["Starts with its host", fact("boot.autostart", AUTOSTART[autostart(expanded)])],
        ]}
      />
    </Section>
  );
}

/** A button that takes a device away. One of a profile is masked instead. */
function RemoveDevice({
  instance,
  choices,
  name,
  label,
  what,
  children,
}: Props & Record<"name" | "label" | "what" | "children", string>) {
  const isInherited =
    !Object.hasOwn(instance.devices, name) ||
    choices.profiles.some((one) => instance.profiles.includes(one.name) && Object.hasOwn(one.devices, name));
  return (
    <DialogAction
      label={label}
      name={`${label} ${what}`}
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

const originText = ({ instance, choices }: Props, name: string) =>
  settings.originOf(instance, choices.profiles, "devices", name);

function Storage(props: Props) {
  const { instance, state, choices, mayEdit } = props;
  const { api, link, may } = useScope();
  const member = settings.memberOf(instance);
  const [rootName, root] = settings.mainDevices(instance.expanded_devices).root;
  const workload = settings.workloadOf(instance);
  const site = { instance: instance.name, workload, pool: root.pool, member, volumes: choices.volumes };
  const volumeOf = (device: Config) =>
    settings
      .namesakes(choices.volumes, device.pool, settings.volumeName(device))
      .find((one) => settings.isOn(one, member));
  const sizeOf = (device: Config) => volumeOf(device)?.config.size ?? device.size ?? "";
  const placeOf = ([name, device]: Device) =>
    name === rootName
      ? "Root disk"
      : (device.path ?? (volumeOf(device)?.content_type === "iso" ? "CD-ROM" : `Drive ${name}`));

  const attach = (values: Values) =>
    withUndo(async (undo) => {
      const [volume] = settings.attachmentsOf([held(values)], site);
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
    return (
      <>
        {(name === rootName || (volume && !isIso && may("edit", "storage_volumes"))) && (
          <DialogAction
            label="Resize"
            name={`Resize ${what}`}
            title={`Resize ${what}`}
            done={`Resized ${what}`}
            run={({ text }) => resize(row, text("size"))}
          >
            <fields.SizeInput label="Size" name="size" initial={sizeOf(device)} placeholder="Default" />
          </DialogAction>
        )}
        {name !== rootName && (
          <RemoveDevice {...props} name={name} label={isIso ? "Eject" : "Detach"} what={what}>
            {device.source === "tmpfs:" ? "Its files are lost." : "Its data is kept."}
          </RemoveDevice>
        )}
      </>
    );
  };
  const buttons = (
    <>
      <ChangePool instance={instance} pools={choices.pools.filter((name) => name !== root.pool)} />
      {may("view", "storage_volumes") && (
        <DialogAction label="Add volume" submit="Add" title={`Add a volume to ${instance.name}`} run={attach}>
          <Held initial={fields.BLANK_VOLUME}>
            {(row, set) => (
              <fields.VolumeFields
                row={row}
                change={(more) => set({ ...row, ...more })}
                site={site}
                pools={choices.pools}
              />
            )}
          </Held>
          <small>A volume that does not exist yet is created. It outlasts the instance.</small>
        </DialogAction>
      )}
    </>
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
    if (usage > 0) return `${format.bytes(usage)} ${limit ? `of ${limit}` : "used"}${format.estimateAge(measured_at)}`;
    return limit || (device.pool && (name === rootName || volumeOf(device)) ? "The pool's default" : "");
  };
  return (
    <Section title="Storage" actions={mayEdit && buttons}>
      <Table<Device>
        label="disks"
        rows={devicesOf(instance, "disk").sort(([a], [b]) => Number(b === rootName) - Number(a === rootName))}
        id={([name]) => name}
        empty={<p className="muted">It has no disks.</p>}
        columns={[
          { title: "Disk", render: (row) => withOrigin(placeOf(row), originText(props, row[0])) },
          { title: "Stored in", render: source },
          { title: "Size", render: size },
        ]}
        actions={mayEdit ? actions : undefined}
      />
    </Section>
  );
}

function Addresses(props: Props) {
  const { instance, state, choices, mayEdit } = props;
  const nics = devicesOf(instance, "nic");
  const addresses = ([name, nic]: Device) => {
    const hwaddr = nic.hwaddr ?? instance.config[`volatile.${name}.hwaddr`];
    const live = Object.values(state?.network ?? {}).find((one) => one.hwaddr === hwaddr)?.addresses ?? [];
    const fixed = [nic["ipv4.address"], nic["ipv6.address"]].filter(Boolean);
    const all = new Set([...fixed, ...live.filter((one) => one.scope === "global").map((one) => one.address)]);
    if (!all.size) return <span className="muted">None at present</span>;
    return [...all].map((one) => <div key={one}>{fixed.includes(one) ? `${one} (static)` : one}</div>);
  };
  const edit = ([name, nic]: Device, label: string) => {
    const current = settings.networkOf(nic) ?? nic.nictype;
    const kept: [string, string][] = current ? [["", current]] : [];
    const save = ({ text }: Values) =>
      patch(instance, { devices: { [name]: settings.changedNic(nic, text("network"), text("address")) } });
    return (
      <DialogAction
        label={label}
        name={`${label} ${name}`}
        submit="Save"
        title={`Network of ${name}`}
        done="Saved"
        run={save}
      >
        <Select
          label="Network"
          name="network"
          options={[...kept, ...choices.networks.filter((one) => one !== current)]}
        />
        <Input
          label="Static IPv4 address"
          name="address"
          defaultValue={nic["ipv4.address"]}
          help="If empty, the network assigns one. A change interrupts its connections"
        />
      </DialogAction>
    );
  };
  const first: Device = [settings.freeName("eth0", Object.keys(instance.expanded_devices)), {}];
  return (
    <Section
      title="Addresses"
      actions={mayEdit && !nics.length && choices.networks.length > 0 && edit(first, "Connect")}
    >
      <Table<Device>
        label="network interfaces"
        rows={nics}
        id={([name]) => name}
        empty={<p className="muted">It is on no network.</p>}
        columns={[
          { title: "Interface", render: ([name]) => withOrigin(name, originText(props, name)) },
          { title: "Network", render: ([, nic]) => settings.networkOf(nic) ?? nic.nictype },
          { title: "Addresses", render: addresses },
        ]}
        actions={mayEdit ? (row) => edit(row, "Edit") : undefined}
      />
    </Section>
  );
}

function Ports(props: Props) {
  const { instance, choices, mayEdit } = props;
  const workload = settings.workloadOf(instance);
  const form = (initial: settings.PortRow) => (
    <>
      <Held initial={initial}>
        {(row, set) => (
          <fields.PortFields row={row} change={(more) => set({ ...row, ...more })} isVm={workload === "vm"} />
        )}
      </Held>
      {workload === "vm" && <small>A virtual machine first needs a static address on a bridge.</small>}
    </>
  );
  const add = async (values: Values) =>
    patch(instance, {
      devices: settings.named([settings.portDevice(held(values), workload)], instance.expanded_devices),
    });
  const change = async ([name, old]: Device, values: Values) => {
    const row = held<settings.PortRow>(values);
    const { listen, keep_source } = settings.portDevice(row, workload);
    const connect = old.connect.replace(/^\w+/, row.protocol).replace(/[^:]+$/, row.port.trim());
    const device: Config = { ...old, listen, connect };
    if (!keep_source && listen !== old.listen) delete device.keep_source; // The new address cannot have it.
    await patch(instance, { devices: { [name]: device } });
  };
  const outside = ([, device]: Device) => {
    const row = settings.portRow(device);
    return row ? `${row.host}/${row.protocol} on ${row.address || "all addresses"}` : device.listen;
  };
  const actions = ([name, device]: Device) => {
    const row = settings.portRow(device);
    const what = row ? `port ${row.host}/${row.protocol}` : name;
    return (
      <>
        {row && (
          <DialogAction
            label="Edit"
            name={`Edit ${what}`}
            submit="Save"
            title={`Edit ${what}`}
            run={(values) => change([name, device], values)}
          >
            {form(row)}
          </DialogAction>
        )}
        <RemoveDevice {...props} name={name} label="Remove" what={what}>
          The service can then no longer be reached there.
        </RemoveDevice>
      </>
    );
  };
  const isPermitted = settings.permits(choices.restrictions, "devices.proxy");
  const fixed = endpointsOf(instance)
    .filter(({ type }) => type === "fixed")
    .map(({ text }) => text);
  const withoutProxies = fixed.length
    ? `Published on a fixed address: ${fixed.join(", ")}.`
    : isPermitted
      ? "No port is published on the host."
      : "This project may not publish ports.";
  const button = (
    <DialogAction label="Add port" submit="Add" title={`Publish a port of ${instance.name}`} run={add}>
      {form(fields.BLANK_PORT)}
    </DialogAction>
  );
  return (
    <Section title="Published ports" actions={mayEdit && isPermitted && button}>
      <Table<Device>
        label="published ports"
        rows={devicesOf(instance, "proxy")}
        id={([name]) => name}
        empty={<p className="muted">{withoutProxies}</p>}
        columns={[
          { title: "On the host", render: (row) => withOrigin(outside(row), originText(props, row[0])) },
          { title: "Inside", render: ([, device]) => settings.portRow(device)?.port ?? device.connect },
        ]}
        actions={mayEdit ? actions : undefined}
      />
    </Section>
  );
}

function Environment({ instance, choices, mayEdit }: Props) {
  const workload = settings.workloadOf(instance);
  const rows = settings.variableRows(instance.expanded_config);
  if (workload !== "application" && !rows.length) return null;
  const save = async (values: Values) =>
    patch(instance, { config: settings.variableKeys(held(values), workload, instance.config) });
  const edit = (
    <DialogAction
      label="Edit"
      name="Edit variables"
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
      <small>Running programs get them at their next start.</small>
    </DialogAction>
  );
  const origin = ({ name, value }: settings.VariableRow) =>
    settings.originOf(instance, choices.profiles, "config", value ? `environment.${name}` : "oci.empty_variables");
  // The values are often passwords, so only the form shows them.
  return (
    <Section title="Variables" actions={mayEdit && edit}>
      {rows.length ? (
        <Facts items={rows.map((row) => [row.name, <small key="origin">{origin(row)}</small>])} />
      ) : (
        <p className="muted">Only those of its image.</p>
      )}
    </Section>
  );
}
