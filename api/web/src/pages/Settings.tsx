/** The server's settings: all of them in groups, and the editor of keys and YAML. */

import { type FormEvent, useId, useState } from "react";
import { Link, Route, Routes } from "react-router-dom";
import { call, get, query } from "../api/client";
import { cache, useApi } from "../api/live";
import type { Config, Metadata, Server } from "../api/types";
import * as urls from "../api/urls";
import { AskBeforeLeaving, Editor } from "../components/Editor";
import { useRequest } from "../components/actions";
import { Check, Empty, Load, Notice, Page, Section, Tabs } from "../components/basics";
import { choicesOf, useKeys } from "../components/keys";
import { useParameter, useScope } from "../context";
import { manualLink } from "../manual";
import { isTrue } from "../rights";
import { type Setting, groupsOf } from "../settings";
import { useMemberChoice } from "./configuration";
import "./settings.css";

const SECRET = /password$|secret$|^maas\.api\.key$/;
const MULTILINE = /\.environment$/;

export function Settings() {
  const [target, control] = useMemberChoice();
  const [linked] = useParameter("search");
  const url = query(urls.server.root, { target });
  const server = useApi<Server>(url);
  const metadata = useApi<Metadata>(urls.server.configurationKeys);
  const all = (
    <Load from={metadata.data ? server : { ...metadata, data: undefined }}>
      {(data) => <AllSettings key={`${url} ${linked}`} url={url} server={data} linked={linked} isOfMember={!!target} />}
    </Load>
  );
  return (
    <Page title="Settings">
      <Tabs
        base="/settings"
        tabs={[
          ["All settings", ""],
          ["Keys and YAML", "/keys"],
        ]}
      />
      <div className="stack">
        {control}
        <Routes>
          <Route index element={all} />
          <Route path="keys" element={<Editor url={url} entity="server" fields={["config"]} />} />
        </Routes>
      </div>
    </Page>
  );
}

interface Props {
  url: string;
  server: Server;
  /**
   * The search text from the page's URL. Typing does not update the URL, because that would count as leaving the form.
   */
  linked: string;
  /** Shows only the keys that have a value for each member. */
  isOfMember: boolean;
}

function AllSettings({ url, server, linked, isOfMember }: Props) {
  const { isClustered, link } = useScope();
  const keys = useKeys("server");
  const request = useRequest();
  const [search, setSearch] = useState(linked);
  const [onlySet, setOnlySet] = useState(false);
  const [draft, setDraft] = useState<Config>({});
  const config = server.config ?? {};
  const changed = Object.keys(draft);
  const isShown = ({ name, help }: Setting) =>
    (!onlySet || name in config || name in draft) && (!isOfMember || help.scope === "local");
  const groups = groupsOf(keys, Object.keys(config), search)
    .map((group) => ({ ...group, settings: group.settings.filter(isShown) }))
    .filter((group) => group.settings.length);
  const change = (name: string, value: string) => {
    const { [name]: _earlier, ...others } = draft;
    setDraft(value === (config[name] ?? "") ? others : { ...others, [name]: value });
  };
  const onSubmit = (event: FormEvent) => {
    event.preventDefault();
    void request.run(async () => {
      // Only the changed keys are sent, so what others have changed meanwhile stays.
      await call("PATCH", url, { config: draft });
      cache.setQueryData([url], await get(url));
      setDraft((now) => Object.fromEntries(Object.entries(now).filter(([name, value]) => draft[name] !== value)));
    }, "Saved");
  };
  return (
    <div className="settings">
      <div className="toolbar">
        <input
          type="search"
          placeholder="Search"
          aria-label="Search settings"
          value={search}
          onChange={(event) => setSearch(event.target.value)}
        />
        <Check
          label="Only those that differ from the default"
          checked={onlySet}
          onChange={() => setOnlySet(!onlySet)}
        />
      </div>
      <form onSubmit={onSubmit}>
        {changed.length > 0 && <AskBeforeLeaving />}
        {!groups.length && <Empty title="No setting matches" />}
        {groups.map(({ title, manual, settings }) => (
          <Section
            key={title}
            title={title}
            actions={
              <Link to={link(manualLink(manual))} aria-label={`Manual on: ${title}`}>
                Manual
              </Link>
            }
          >
            <div className="card divided">
              {settings.map((setting) => (
                <Row
                  key={setting.name}
                  setting={setting}
                  value={draft[setting.name] ?? config[setting.name] ?? ""}
                  member={isClustered && setting.help.scope === "local" ? server.environment?.server_name : undefined}
                  onChange={(value) => change(setting.name, value)}
                />
              ))}
            </div>
          </Section>
        ))}
        <div className={changed.length ? "stack save sticky" : "stack save"}>
          {changed.length > 0 && request.error && <Notice kind="bad">{request.error}</Notice>}
          <div className="row">
            <button className="primary" aria-busy={request.isBusy} disabled={!changed.length || request.isBusy}>
              Save
            </button>
            <button type="button" disabled={!changed.length} onClick={() => setDraft({})}>
              Discard changes
            </button>
            {changed.length > 0 && <small>Changed: {changed.join(", ")}</small>}
          </div>
        </div>
      </form>
    </div>
  );
}

interface RowProps {
  setting: Setting;
  /** The server gives `true` for a password that is set. */
  value: string | true;
  /** The member to which the value applies, if not to all. */
  member?: string;
  onChange: (value: string) => void;
}

function Row({ setting: { name, help, description, preset }, value, member, onChange }: RowProps) {
  const id = useId();
  const isBool = help.type === "bool";
  const text = value === true ? "" : isBool && value ? String(isTrue(value)) : value;
  const show = (choice: string) => (isBool ? (isTrue(choice) ? "Yes" : "No") : choice);
  const choices = choicesOf(help);
  const props = {
    id,
    name,
    value: text,
    "aria-describedby": `${id}-help`,
    onChange: (event: { target: { value: string } }) => onChange(event.target.value),
  };
  return (
    <div className={value ? "setting set" : "setting"}>
      <div>
        <label htmlFor={id}>{description}</label>
        <small id={`${id}-help`} className="subtitle">
          <code>{name}</code> · {preset ? `Default: ${show(preset)}` : "Not set by default"}
          {member && ` · Only for ${member}`}
        </small>
      </div>
      {choices.length ? (
        <select {...props}>
          <option value="">{preset ? `${show(preset)} (default)` : "Not set"}</option>
          {[...new Set([...choices.filter((choice) => choice !== preset), text])].filter(Boolean).map((choice) => (
            <option key={choice} value={choice}>
              {show(choice)}
            </option>
          ))}
        </select>
      ) : MULTILINE.test(name) || text.includes("\n") ? (
        <textarea {...props} rows={3} spellCheck={false} />
      ) : (
        <input
          {...props}
          type={SECRET.test(name) ? "password" : "text"}
          autoComplete={SECRET.test(name) ? "new-password" : "off"}
          placeholder={value === true ? "(unchanged)" : preset}
        />
      )}
      <button type="button" aria-label={`Reset ${name}`} disabled={!value} onClick={() => onChange("")}>
        Reset
      </button>
    </div>
  );
}
