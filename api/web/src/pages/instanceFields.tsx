/** The fields that the launch form and an instance's page share. */

import { type ReactNode, useId, useState } from "react";
import { type Loaded, useApi } from "../api/live";
import type { Named, Network, Pool, Volume } from "../api/types";
import * as urls from "../api/urls";
import { Input, Select } from "../components/basics";
import { useScope } from "../context";
import * as settings from "../instanceConfig";
import "./instance.css";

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
  const ready = (all: (Pool | Network)[]) => all.filter((one) => one.status === "Created").map((one) => one.name);
  return {
    pools: ready(pools),
    networks: ready(networks.filter((one) => one.managed)),
    volumes: volumes.data?.filter((one) => !one.name.includes("/")) ?? [],
    profiles: profiles.data ?? [],
    isLoading: (mayView && isAwaited(profiles)) || (seesVolumes && isAwaited(volumes)),
    restrictions: useApi<Named[]>(urls.projects.expanded).data?.find((one) => one.name === project)?.config,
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
        {units.map((one) => (
          <option key={one}>{one}</option>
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
          <button type="button" aria-label={`Remove ${noun} ${index + 1}`} onClick={() => remove(index)}>
            Remove
          </button>
        </div>
      ))}
      <button type="button" onClick={() => onChange([...rows, blank])}>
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
  site,
  pools,
}: RowProps<settings.VolumeRow> & { site: settings.Site; pools: string[] }) {
  const bind = binder(row, change);
  const list = useId();
  const pool = row.pool || site.pool;
  const isVm = site.workload === "vm";
  const usable = site.volumes.filter((one) => one.pool === pool && settings.isOn(one, site.member));
  const existing = usable.find((one) => one.name === row.name.trim());
  return (
    <div className="cells">
      <Input label="Path" required={!isVm} placeholder={isVm ? "None: a drive" : "/data"} {...bind("path")} />
      <Input label="Volume name" list={list} placeholder={settings.defaultVolumeName(row, site)} {...bind("name")} />
      <datalist id={list}>
        {[...new Set(usable.map((one) => one.name))].map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
      <Select
        label="Pool"
        options={[["", site.pool || "None"], ...pools.filter((name) => name !== site.pool || name === row.pool)]}
        {...bind("pool")}
      />
      {existing ? (
        <small>
          It exists{settings.memberOf(existing) && ` on ${existing.location}`}, and keeps its data and size.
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
