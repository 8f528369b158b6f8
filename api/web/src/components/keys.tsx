/** Forms for configuration keys and devices, with the help texts of GET /1.0/metadata/configuration. */

import { type KeyboardEvent, useId, useState } from "react";
import { useApi } from "../api/live";
import type { Config, Devices, KeyHelp, Metadata } from "../api/types";
import * as urls from "../api/urls";
import { deviceTypes } from "../instanceConfig";
import { Input, Select, TextArea } from "./basics";

export const PASSWORD = "core.trust_password";
/** The server gives these keys the value "(hidden)", and keeps them if it gets that back. */
const SECRET = /^(webhook\.(url|authorization)|smtp\.password)$/;

function useMetadata(): Metadata["configs"] {
  return useApi<Metadata>(urls.server.configurationKeys).data?.configs ?? {};
}

/** Return the documented keys of an entity, such as "instance" or "device-disk". Names may have a wildcard. */
export function useKeys(entity: string): Record<string, KeyHelp> {
  return Object.assign({}, ...Object.values(useMetadata()[entity] ?? {}).flatMap((group) => group.keys));
}

function describe(keys: Record<string, KeyHelp>, name: string): KeyHelp {
  const matches = ([start, end]: string[]) => end !== undefined && name.startsWith(start) && name.endsWith(end);
  const pattern = Object.hasOwn(keys, name) ? name : Object.keys(keys).find((key) => matches(key.split("*")));
  return pattern ? keys[pattern] : {};
}

export function helpText(help: KeyHelp = {}): string {
  const parts = [help.shortdesc, help.defaultdesc && `Default: ${help.defaultdesc}`];
  return parts.filter(Boolean).join(". ").replaceAll("`", "");
}

/** Return the values that a key can have, or none if it takes any text. */
export function choicesOf({ type, longdesc }: KeyHelp): string[] {
  if (type === "bool") return ["true", "false"];
  return longdesc?.startsWith("Possible values") ? [...longdesc.matchAll(/`([^`]*)`/g)].map((match) => match[1]) : [];
}

function Value({
  name,
  value,
  help,
  onChange,
}: {
  name: string;
  value: string;
  help: KeyHelp;
  onChange: (value: string) => void;
}) {
  const props = {
    label: name,
    help: helpText(help),
    value,
    onChange: (event: { target: { value: string } }) => onChange(event.target.value),
  };
  // The server reports only that a password is set, and keeps it if it gets that value back.
  if (name === PASSWORD) {
    const isKept = typeof value !== "string";
    return (
      <Input
        {...props}
        type="password"
        autoComplete="new-password"
        value={isKept ? "" : value}
        placeholder={isKept ? "(unchanged)" : ""}
      />
    );
  }
  if (SECRET.test(name)) return <Input {...props} type="password" autoComplete="new-password" />;
  const choices = choicesOf(help);
  if (choices.length)
    return <Select {...props} options={[["", "(not set)"], ...new Set([...choices, value].filter(Boolean))]} />;
  return value.includes("\n") || /^(raw\.|cloud-init\.)|-data$|certificate$/.test(name) ? (
    <TextArea {...props} rows={6} />
  ) : (
    <Input {...props} />
  );
}

function without<T>(object: Record<string, T>, name: string): Record<string, T> {
  return Object.fromEntries(Object.entries(object).filter(([key]) => key !== name));
}

/** Return a key handler with which Enter calls `action` instead of submitting the form. */
const onEnter = (action: () => void) => (event: KeyboardEvent) => {
  if (event.key !== "Enter") return;
  event.preventDefault();
  action();
};

/** Keys that the server or the image maintains. The YAML view shows them. */
const INTERNAL = /^(volatile|image)\./;

interface KeysProps {
  entity: string;
  config: Config;
  onChange: (config: Config) => void;
  /** Keys that are not shown, and cannot be added. */
  fixed?: string[];
}

export function KeysForm({ entity, config, onChange, fixed = [] }: KeysProps) {
  const keys = useKeys(entity);
  const [name, setName] = useState("");
  const list = useId();
  const isShown = (key: string) => !INTERNAL.test(key) && !fixed.includes(key);
  const add = () => {
    if (name.trim()) onChange({ ...config, [name.trim()]: config[name.trim()] ?? "" });
    setName("");
  };
  return (
    <div className="stack">
      {Object.keys(config)
        .filter(isShown)
        .map((key) => (
          <div key={key} className="key">
            <Value
              name={key}
              value={config[key]}
              help={describe(keys, key)}
              onChange={(value) => onChange({ ...config, [key]: value })}
            />
            <button type="button" aria-label={`Remove ${key}`} onClick={() => onChange(without(config, key))}>
              Remove
            </button>
          </div>
        ))}
      <div className="key">
        <Input
          label="Add a key"
          help={helpText(describe(keys, name))}
          list={list}
          value={name}
          onChange={(event) => setName(event.target.value)}
          onKeyDown={onEnter(add)}
        />
        <button type="button" disabled={!name.trim()} onClick={add}>
          Add key
        </button>
        <datalist id={list}>
          {Object.entries(keys)
            .filter(([key]) => isShown(key) && !(key in config))
            .map(([key, help]) => (
              <option key={key} value={key.replace(/\*$/, "")} label={helpText(help)} />
            ))}
        </datalist>
      </div>
    </div>
  );
}

const FIRST_KEYS: Record<string, string[]> = {
  disk: ["path", "source"],
  nic: ["network"],
  proxy: ["listen", "connect"],
  "unix-char": ["path"],
  "unix-block": ["path"],
};

export function DevicesForm({ devices, onChange }: { devices: Devices; onChange: (devices: Devices) => void }) {
  const types = deviceTypes(useMetadata());
  const [name, setName] = useState("");
  const [type, setType] = useState("disk");
  const canAdd = name !== "" && !Object.hasOwn(devices, name);
  const add = () => {
    if (!canAdd) return;
    onChange({ ...devices, [name]: { type, ...Object.fromEntries((FIRST_KEYS[type] ?? []).map((key) => [key, ""])) } });
    setName("");
  };
  return (
    <div className="stack">
      {Object.entries(devices).map(([key, device]) => (
        <fieldset key={key} className="card">
          <legend>
            {key} <span className="muted">{device.type}</span>
          </legend>
          <KeysForm
            entity={`device-${device.type}`}
            fixed={["type"]}
            config={device}
            onChange={(next) => onChange({ ...devices, [key]: next })}
          />
          <button type="button" className="danger" onClick={() => onChange(without(devices, key))}>
            Remove device {key}
          </button>
        </fieldset>
      ))}
      <div className="key">
        <Input
          label="Add a device"
          placeholder="Name"
          value={name}
          onChange={(event) => setName(event.target.value)}
          onKeyDown={onEnter(add)}
        />
        <Select label="Type" options={types} value={type} onChange={(event) => setType(event.target.value)} />
        <button type="button" disabled={!canAdd} onClick={add}>
          Add device
        </button>
      </div>
    </div>
  );
}
