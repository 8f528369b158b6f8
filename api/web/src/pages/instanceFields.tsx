/** The fields that the launch form and an instance's page share. */

import { Plus, X } from "lucide-react";
import { type ReactNode, useId, useState } from "react";
import { type Loaded, useApi } from "../api/live";
import type { Config, Named, Network, Pool, Volume } from "../api/types";
import * as urls from "../api/urls";
import { Input, Select } from "../components/basics";
import { useScope } from "../context";
import * as settings from "../instanceConfig";
import { RESTART, type Supervision, describeCheck, describeRestart } from "../supervision";
import "./instance.css";

type Option = [value: string, label: string];

/** Return the objects that an instance of the selected project can use, as far as the user may see them. */
export function useChoices() {
  const { api, may, project } = useScope();
  const mayView = may("view", "profiles");
  const pools = useApi<Pool[]>(mayView ? api(urls.pools.expanded) : null).data ?? [];
  const networks = useApi<Network[]>(mayView ? api(urls.networks.expanded) : null).data ?? [];
  const seesVolumes = may("view", "storage_volumes");
  const volumes = useApi<Volume[]>(seesVolumes ? api(urls.volumes.custom) : null);
  const profiles = useApi<settings.Profile[]>(mayView ? api(urls.profiles.expanded) : null);
  const isAwaited = ({ data, error }: Loaded<unknown>) => !data && !error;
  const ready = (all: (Pool | Network)[]) =>
    all.filter((resource) => resource.status === "Created").map((resource) => resource.name);
  const restrictions = useApi<Named[]>(urls.projects.expanded).data?.find(({ name }) => name === project)?.config;
  const bridges = networks
    .filter(({ managed, type }) => !managed && type === "bridge" && settings.permits(restrictions, "devices.nic"))
    .map(({ name }): Option => [settings.HOST_BRIDGE + name, `${name} (bridge of the host)`]);
  return {
    pools: ready(pools),
    networks: [...ready(networks.filter(({ managed }) => managed)).map((name): Option => [name, name]), ...bridges],
    volumes: volumes.data?.filter((volume) => !volume.name.includes("/")) ?? [],
    profiles: profiles.data ?? [],
    isLoading: (mayView && isAwaited(profiles)) || (seesVolumes && isAwaited(volumes)),
    restrictions,
  };
}
export type Choices = ReturnType<typeof useChoices>;

/** Return the properties of an input for one text of an object. */
export function binder<T>(value: T, change: (fields: Partial<T>) => void) {
  return (name: { [Key in keyof T]: T[Key] extends string ? Key : never }[keyof T]) => ({
    value: value[name] as string,
    onChange: (event: { target: { value: string } }) => change({ [name]: event.target.value } as Partial<T>),
  });
}

interface SizeProps {
  label: string;
  /** Such as `10GiB`, or "". It is read only at first. */
  initial: string;
  /** The name under which a form gets the size. */
  name?: string;
  placeholder?: string;
  help?: string;
  onChange?: (size: string) => void;
}

/** A number with a unit. */
export function SizeInput({ label, initial, name, onChange, ...rest }: SizeProps) {
  const [[number, unit], setParts] = useState(settings.splitSize(initial));
  const [units] = useState([...new Set([...settings.UNITS, unit])]);
  const change = (...parts: [string, string]) => {
    setParts(parts);
    onChange?.(settings.joinSize(...parts));
  };
  return (
    <div className="size">
      <Input
        {...rest}
        label={label}
        type="number"
        min={0}
        step="any"
        value={number}
        onChange={(event) => change(event.target.value, unit)}
      />
      <select aria-label={`Unit of ${label}`} value={unit} onChange={(event) => change(number, event.target.value)}>
        {units.map((unit) => (
          <option key={unit}>{unit}</option>
        ))}
      </select>
      {name && <input type="hidden" name={name} value={settings.joinSize(number, unit)} />}
    </div>
  );
}

export interface RowProps<T> {
  row: T;
  change: (fields: Partial<T>) => void;
}

interface ListProps<T> {
  noun: string;
  rows: T[];
  blank: T;
  onChange: (rows: T[]) => void;
  children: (props: RowProps<T>) => ReactNode;
}

/** Rows of fields, with buttons that add and remove one. */
export function RowList<T>({ noun, rows, blank, onChange, children }: ListProps<T>) {
  // A removal moves the later rows up, so their inputs must read their values again.
  const [removals, setRemovals] = useState(0);
  const remove = (index: number) => {
    setRemovals(removals + 1);
    onChange(rows.toSpliced(index, 1));
  };
  return (
    <>
      {rows.map((row, index) => (
        <div key={`${removals} ${index}`} className="entry" role="group" aria-label={`${noun} ${index + 1}`}>
          {children({ row, change: (fields) => onChange(rows.with(index, { ...row, ...fields })) })}
          <button
            type="button"
            className="icon"
            aria-label={`Remove ${noun} ${index + 1}`}
            onClick={() => remove(index)}
          >
            <X />
          </button>
        </div>
      ))}
      <button type="button" onClick={() => onChange([...rows, blank])}>
        <Plus />
        Add {noun}
      </button>
    </>
  );
}

export const BLANK_VOLUME: settings.VolumeRow = { path: "", name: "", pool: "", size: "" };
export const BLANK_PORT: settings.PortRow = { port: "", host: "", protocol: "tcp", address: "" };
export const BLANK_VARIABLE: settings.VariableRow = { name: "", value: "" };

export function VolumeFields({
  row,
  change,
  context,
  pools,
}: RowProps<settings.VolumeRow> & { context: settings.VolumeContext; pools: string[] }) {
  const bind = binder(row, change);
  const list = useId();
  const pool = row.pool || context.pool;
  const isVm = context.workload === "vm";
  const usable = context.volumes.filter((volume) => volume.pool === pool && settings.isOn(volume, context.member));
  const existing = usable.find((volume) => volume.name === row.name.trim());
  return (
    <div className="cells">
      <Input label="Path" required={!isVm} placeholder={isVm ? "None: a drive" : "/data"} {...bind("path")} />
      <Input label="Volume name" list={list} placeholder={settings.defaultVolumeName(row, context)} {...bind("name")} />
      <datalist id={list}>
        {[...new Set(usable.map((volume) => volume.name))].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
      <Select
        label="Pool"
        options={[["", context.pool || "None"], ...pools.filter((name) => name !== context.pool || name === row.pool)]}
        {...bind("pool")}
      />
      {existing ? (
        <small>
          This volume exists{settings.memberOf(existing) && ` on ${existing.location}`}, and keeps its data and size.
        </small>
      ) : (
        <SizeInput label="Size" initial={row.size} placeholder="Default" onChange={(size) => change({ size })} />
      )}
    </div>
  );
}

export function PortFields({ row, change, isVm }: RowProps<settings.PortRow> & { isVm: boolean }) {
  const bind = binder(row, change);
  return (
    <div className="cells">
      <Input label="Port inside" required placeholder="80" {...bind("port")} />
      <Input label="Port on the host" placeholder={row.port || "The same"} {...bind("host")} />
      <Select
        label="Protocol"
        options={[
          ["tcp", "TCP"],
          ["udp", "UDP"],
        ]}
        {...bind("protocol")}
      />
      <Input label="Host's address" required={isVm} placeholder={isVm ? "" : "All"} {...bind("address")} />
    </div>
  );
}

export function VariableFields({ row, change }: RowProps<settings.VariableRow>) {
  const bind = binder(row, change);
  return (
    <div className="cells">
      <Input label="Variable" required {...bind("name")} />
      <Input label="Value" {...bind("value")} />
    </div>
  );
}

interface SupervisionProps extends RowProps<Supervision> {
  workload: settings.Workload;
  /** The keys of the instance's profiles. */
  inherited: Config;
}

/** The fields for restarts and for the health check. */
export function SupervisionFields({ row, change, workload, inherited }: SupervisionProps) {
  const bind = binder(row, change);
  const [initial] = useState(row);
  const policies = [...new Set(["on-failure", "true", "false", initial.restart])].filter(Boolean);
  const usualRestart = inherited[RESTART]
    ? `${describeRestart(inherited[RESTART])} (from profiles)`
    : "After a crash, if it is protected";
  const inheritedCheck = describeCheck(inherited);
  const ownCheck = workload === "application" ? "That of the image, if any" : "None";
  const checks: Option[] = [
    ["", inheritedCheck ? `${inheritedCheck} (from profiles)` : ownCheck],
    ["http", "HTTP request"],
    ["tcp", "TCP connection"],
    ["command", "Command"],
    ["several", "Several of these"],
    ["off", "Off"],
  ];
  const shows = (probe: string) => [probe, "several"].includes(row.check);
  const required = row.check !== "several";
  return (
    <>
      <div className="columns wide-choices">
        <Select
          label="Restart automatically"
          options={[["", usualRestart], ...policies.map((policy): Option => [policy, describeRestart(policy)])]}
          {...bind("restart")}
        />
        <Select label="Health check" options={checks} {...bind("check")} />
      </div>
      {!["", "off"].includes(row.check) && (
        <>
          <div className="columns">
            {shows("http") && (
              <Input
                label="HTTP port and path"
                required={required}
                pattern="\d+(/.*)?"
                placeholder="80/healthz"
                help="A GET request without TLS must return a status of 2xx or 3xx"
                {...bind("http")}
              />
            )}
            {shows("tcp") && (
              <Input label="TCP port" required={required} type="number" min={1} max={65535} {...bind("tcp")} />
            )}
            {shows("command") && (
              <Input
                label="Check command"
                required={required}
                placeholder="pg_isready"
                help="The command runs without a shell, and must exit with status 0"
                {...bind("command")}
              />
            )}
            <Input
              label="Seconds between checks"
              type="number"
              min={1}
              placeholder={inherited["healthcheck.interval"] ?? "10"}
              {...bind("interval")}
            />
          </div>
          <small>An unhealthy instance causes a warning and a notification, but is not restarted.</small>
        </>
      )}
    </>
  );
}
