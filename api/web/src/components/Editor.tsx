/** Edit any object of the API as a form or as YAML. A concurrent change is detected by its ETag. */

import { type FormEvent, type ReactNode, useEffect, useState } from "react";
import { useBlocker } from "react-router-dom";
import { parse } from "yaml";
import { type Fetched, call, get } from "../api/client";
import { cache, hasStatus, messageOf, useApi } from "../api/live";
import type { Editable } from "../api/types";
import { Diff, toYaml } from "./Diff";
import { notify, useRequest } from "./actions";
import { Input, Load, Notice, TextArea } from "./basics";
import { DevicesForm, KeysForm, PASSWORD } from "./keys";

interface Props {
  url: string;
  /** The fields that PUT replaces. */
  fields: string[];
  /** The entity of the configuration keys, as in GET /1.0/metadata/configuration. */
  entity?: string;
  /** The fields that the form shows. By default, all. */
  only?: string[];
  /** Puts the keys into a view of their own, because `children` has fields for the common ones. */
  keysApart?: boolean;
  /** Shows the object without letting the user change it. */
  readOnly?: boolean;
  /** The form for the other fields. */
  children?: (value: Editable, change: (fields: Editable) => void) => ReactNode;
}

function isMap(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Apply the changes from `base` to `ours` to `theirs`. Where both have changed a value, ours wins. */
function merge(base: unknown, ours: unknown, theirs: unknown): unknown {
  if (toYaml(base) === toYaml(ours)) return theirs;
  if (!isMap(ours) || !isMap(theirs)) return ours;
  const keys = Object.keys({ ...theirs, ...ours });
  const entries = keys.map((key) => [key, merge(isMap(base) ? base[key] : undefined, ours[key], theirs[key])]);
  return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
}

/** Parse YAML, in which the values of keys are strings even without quotes. */
function fromYaml(text: string): Editable {
  const typed = parse(text);
  if (!isMap(typed)) throw new Error("The YAML must be a map of fields");
  const plain = parse(text, { schema: "failsafe" });
  const maps = ["config", "devices", "properties"].filter((field) => field in typed);
  const result = { ...typed, ...Object.fromEntries(maps.map((field) => [field, plain[field] || {}])) };
  const isConfig = (value: unknown) => isMap(value) && Object.values(value).every((item) => typeof item === "string");
  const { config = {}, properties = {}, devices = {} } = result;
  if (!isMap(devices) || ![config, properties, ...Object.values(devices)].every(isConfig)) {
    throw new Error("The configuration and each device must be a map of keys to plain values");
  }
  // As a string, the mark of an unchanged password would become the password.
  if (isMap(typed.config) && typed.config[PASSWORD] === true) Object.assign(config as object, { [PASSWORD]: true });
  return result;
}

export function Editor(props: Props) {
  const loaded = useApi<Editable>(props.url);
  const pick = (data: Editable, fields = props.fields) =>
    Object.fromEntries(fields.map((field) => [field, data[field]]));
  return (
    <Load from={loaded}>
      {(data) =>
        props.readOnly ? (
          <pre className="log card" tabIndex={0}>
            {toYaml(pick(data, props.only))}
          </pre>
        ) : (
          <Form key={props.url} {...props} pick={pick} current={{ data: pick(data), etag: loaded.etag! }} />
        )
      }
    </Load>
  );
}

/** Ask before the user leaves the page, for as long as this is rendered. */
export function AskBeforeLeaving() {
  useBlocker(() => !confirm("Discard your unsaved changes?"));
  useEffect(() => {
    const ask = (event: Event) => event.preventDefault();
    addEventListener("beforeunload", ask);
    return () => removeEventListener("beforeunload", ask);
  }, []);
  return null;
}

function Form({
  url,
  fields,
  entity,
  only = fields,
  keysApart,
  children,
  current,
  pick,
}: Props & { current: Fetched<Editable>; pick: (data: Editable) => Editable }) {
  // Until the user changes something, the form follows the server.
  const [draft, setDraft] = useState<{ base: Fetched<Editable>; value: Editable; yaml?: string }>();
  const [view, setView] = useState("Form");
  const [conflict, setConflict] = useState<{ before: Editable; after: Editable }>();
  const [syntaxError, setSyntaxError] = useState("");
  const request = useRequest();
  const { base, value, yaml } = draft ?? { base: current, value: current.data };
  const read = () => (yaml === undefined ? value : fromYaml(yaml));
  const change = (changed: Editable) => setDraft({ base, value: { ...value, ...changed } });
  const reset = () => {
    setDraft(undefined);
    setConflict(undefined);
    setSyntaxError("");
  };

  const show = (wanted: string) => {
    if (wanted === "YAML") return setView(wanted);
    try {
      if (draft) setDraft({ base, value: read() });
      setView(wanted);
      setSyntaxError("");
    } catch (error) {
      setSyntaxError(messageOf(error));
    }
  };

  const save = async () => {
    const ours = read();
    try {
      await call("PUT", url, ours, base.etag);
    } catch (error) {
      if (!hasStatus(error, 412)) throw error;
      const fetched = await get<Editable>(url);
      const theirs = { data: pick(fetched.data), etag: fetched.etag };
      setDraft({ base: theirs, value: merge(base.data, ours, theirs.data) as Editable });
      setConflict({ before: base.data, after: theirs.data });
      return;
    }
    cache.setQueryData([url], await get(url));
    reset();
    notify("good", "Saved");
  };

  const onSubmit = (event: FormEvent) => {
    event.preventDefault();
    void request.run(save);
  };

  const keys = entity && only.includes("config") && (
    <KeysForm entity={entity} config={value.config ?? {}} onChange={(config) => change({ config })} />
  );
  return (
    <form className="editor stack" onSubmit={onSubmit}>
      {draft && <AskBeforeLeaving />}
      <div className="segments" role="group" aria-label="Editor">
        {["Form", ...(keysApart ? ["Keys"] : []), "YAML"].map((name) => (
          <button key={name} type="button" aria-pressed={view === name} onClick={() => show(name)}>
            {name}
          </button>
        ))}
      </div>
      {view === "Keys" ? (
        keys
      ) : view === "YAML" ? (
        <TextArea
          label="YAML"
          rows={22}
          value={yaml ?? toYaml(value)}
          onChange={(event) => setDraft({ base, value, yaml: event.target.value })}
        />
      ) : (
        <>
          {only.includes("description") && (
            <Input
              label="Description"
              value={value.description ?? ""}
              onChange={(event) => change({ description: event.target.value })}
            />
          )}
          {children?.(value, change)}
          {keys && !keysApart && (
            <>
              <h2>Configuration</h2>
              {keys}
            </>
          )}
          {only.includes("devices") && (
            <>
              <h2>Devices</h2>
              <DevicesForm devices={value.devices ?? {}} onChange={(devices) => change({ devices })} />
            </>
          )}
        </>
      )}
      <div className={draft ? "stack save sticky" : "stack save"}>
        {conflict && (
          <Notice kind="warn">
            <p>
              <strong>Not saved: this was changed while you were editing.</strong> Your input is kept, together with the
              change below. Check the result and save again.
            </p>
            <Diff {...conflict} />
          </Notice>
        )}
        {(syntaxError || request.error) && <Notice kind="bad">{syntaxError || request.error}</Notice>}
        <div className="row">
          <button className="primary" aria-busy={request.isBusy} disabled={!draft || request.isBusy}>
            Save
          </button>
          <button type="button" disabled={!draft} onClick={reset}>
            Discard changes
          </button>
        </div>
      </div>
    </form>
  );
}
