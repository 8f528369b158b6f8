/** The pages of the targets for off-site backups. */

import { Archive, Pencil, PlugZap, Plus, Scissors, ShieldCheck, Trash2 } from "lucide-react";
import { useState } from "react";
import { useNavigate } from "react-router-dom";
import { call, path } from "../api/client";
import { useApi } from "../api/live";
import type { BackupTarget, Config, KeyHelp } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { Action, DialogAction, type Values } from "../components/actions";
import {
  Ago,
  Badge,
  Check,
  Copyable,
  Facts,
  Input,
  Load,
  Notice,
  Page,
  Section,
  Select,
  TextArea,
} from "../components/basics";
import { KeysForm, useKeys } from "../components/keys";
import { useNames, useScope } from "../context";
import * as format from "../format";
import { isTrue } from "../rights";
import { Activity } from "./backups";
import { ListPage } from "./resource";

const ENTITY = "backup-target";
const HOST_KEY = "ssh.host_key";
const LOCATIONS = "/DIRECTORY, sftp://USER@HOST/PATH, s3:https://HOST/BUCKET or rest:https://HOST/PATH";
/** The credentials and their labels, by the scheme of a location. */
const CREDENTIALS: Record<string, Record<string, string>> = {
  s3: { "s3.access_key": "Access key", "s3.secret_key": "Secret key" },
  rest: { "rest.username": "User", "rest.password": "Password" },
  sftp: { "ssh.private_key": "Private SSH key" },
};

const schemeOf = (location: string) => location.trim().split(":")[0];
const credentialsOf = (location: string) =>
  Object.hasOwn(CREDENTIALS, schemeOf(location)) ? Object.entries(CREDENTIALS[schemeOf(location)]) : [];
const statusOf = (target: BackupTarget) =>
  target.damage ? "Damaged" : target.error ? "Failing" : target.verified_at ? "Verified" : "Not verified yet";

/** Return the credentials that were entered. A key file needs its final newline. */
function enteredCredentials(location: string, { text }: Values): Config {
  const entered = credentialsOf(location).filter(([name]) => text(name));
  return Object.fromEntries(entered.map(([name]) => [name, text(name) + (name.startsWith("ssh.") ? "\n" : "")]));
}

function generateKey(): string {
  const text = btoa(String.fromCodePoint(...crypto.getRandomValues(new Uint8Array(32))));
  return text.replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

function Credentials({ location, help }: { location: string; help?: string }) {
  return credentialsOf(location).map(([name, label]) =>
    name.startsWith("ssh.") ? (
      <TextArea key={name} {...{ name, label, help }} rows={4} />
    ) : (
      <Input key={name} {...{ name, label, help }} type="password" autoComplete="new-password" />
    ),
  );
}

export function BackupTargets() {
  return (
    <ListPage<BackupTarget>
      title="Backup targets"
      icon={Archive}
      url={urls.backupTargets.all}
      name={(row) => row.name}
      to={(row) => path`/backup-targets/${row.name}`}
      columns={[
        {
          title: "Location",
          text: (row) => row.location,
          render: (row) => <span className="anywhere">{row.location}</span>,
          minor: true,
        },
        { title: "Status", text: statusOf, render: (row) => <Badge>{statusOf(row)}</Badge> },
        { title: "Last verified", render: (row) => <Ago time={row.verified_at} />, minor: true },
      ]}
      purpose="A backup target keeps encrypted backups outside the cluster: a directory, SFTP, S3 or a restic server."
      actions={<AddBackupTarget />}
    >
      <Activity project="default" />
    </ListPage>
  );
}

export function AddBackupTarget() {
  const [config, setConfig] = useState<Config>({});
  // The key is kept when the dialog closes, because a failed attempt may have created the repository with that key.
  const [generated, setGenerated] = useState(generateKey);
  const add = async (values: Values) => {
    const { text } = values;
    await call("POST", urls.backupTargets.all, {
      name: text("name"),
      description: text("description"),
      location: text("location"),
      key: text("key") || generated,
      config: { ...config, [HOST_KEY]: text(HOST_KEY) },
      credentials: enteredCredentials(text("location"), values),
    });
    setConfig({});
    setGenerated(generateKey());
  };
  return (
    <DialogAction
      label="Add target"
      icon={Plus}
      submit="Check and add"
      kind="primary"
      title="Add a backup target"
      done="Added the target"
      run={add}
    >
      <NewTargetFields generated={generated} />
      <h3>Configuration</h3>
      <KeysForm entity={ENTITY} config={config} onChange={setConfig} fixed={[HOST_KEY]} />
    </DialogAction>
  );
}

function NewTargetFields({ generated }: { generated: string }) {
  const [location, setLocation] = useState("");
  const [repository, setRepository] = useState("new");
  return (
    <>
      <Input label="Name" name="name" required />
      <Input label="Description" name="description" />
      <Input
        label="Location"
        name="location"
        help={LOCATIONS}
        required
        value={location}
        onChange={(event) => setLocation(event.target.value)}
      />
      <Credentials location={location} />
      {schemeOf(location) === "sftp" && (
        <Input label="Host key" name={HOST_KEY} help="The server's public key, such as ssh-ed25519 AAAA…" required />
      )}
      <Select
        label="Repository"
        options={[
          ["new", "Create a new one"],
          ["existing", "Use an existing one"],
        ]}
        value={repository}
        onChange={(event) => setRepository(event.target.value)}
      />
      {repository === "existing" ? (
        <Input label="Key of the repository" name="key" type="password" autoComplete="new-password" required />
      ) : (
        <>
          <Notice kind="warn">
            The backups are encrypted with this key. The key is never shown again. If you lose the cluster, you cannot
            restore the backups without this key.
          </Notice>
          <Copyable label="Key" text={generated} rows={2} />
          <Check label="I have saved the key outside this cluster" required />
        </>
      )}
    </>
  );
}

/** Return what a target keeps and when it is maintained, in words, and then its other keys. */
function policyOf(config: Config, keys: Record<string, KeyHelp>): [label: string, value: string][] {
  const value = (key: string) => config[key] || (keys[key]?.defaultdesc ?? "").replaceAll("`", "");
  const kept = `The last ${value("keep.last")}, and ${value("keep.daily")} daily, ${value("keep.weekly")} weekly and ${value("keep.monthly")} monthly backups`;
  const isAppendOnly = isTrue(value("append_only"));
  return [
    ["Keeps", isAppendOnly ? "Everything, because it is append-only" : kept],
    ["Pruning", isAppendOnly ? "" : format.schedule(value("prune.schedule"))],
    ["Verification", `${format.schedule(value("verify.schedule"))}, ${value("verify.percent")}% of the data`],
    ["Upload limit", value("limits.upload")],
    ["Download limit", value("limits.download")],
    ...Object.entries(config).filter(
      ([key, text]) => !/^(keep|prune|verify|limits)\.|^append_only$/.test(key) && !text.includes("\n"),
    ),
  ];
}

export function BackupTargetDetail() {
  const [name] = useNames();
  const { link } = useScope();
  const navigate = useNavigate();
  const url = urls.backupTargets.one(name);
  const loaded = useApi<BackupTarget>(url);
  const keys = useKeys(ENTITY);
  const remove = async () => {
    await call("DELETE", url);
    navigate(link("/backup-targets"));
  };
  return (
    <Page
      title={name}
      parent={["Backup targets", "/backup-targets"]}
      badge={loaded.data && <Badge>{statusOf(loaded.data)}</Badge>}
      actions={
        loaded.data && (
          <>
            <Action
              label="Check"
              icon={PlugZap}
              done={`Target ${name} works`}
              run={() => call("POST", url, { action: "check" })}
            />
            <EditTarget key={JSON.stringify(loaded.data.config)} target={loaded.data} />
            <Menu>
              <Action
                label="Verify"
                icon={ShieldCheck}
                done={`The data in ${name} is intact`}
                run={() => call("POST", url, { action: "verify" })}
              />
              <DialogAction
                label="Prune"
                icon={Scissors}
                title={`Prune ${name}?`}
                done={`Pruned ${name}`}
                run={() => call("POST", url, { action: "prune" })}
              >
                <p>Expired backups are deleted from the backup target.</p>
              </DialogAction>
              <DialogAction
                label="Remove"
                icon={Trash2}
                kind="danger"
                title={`Remove target ${name}?`}
                done={`Removed target ${name}`}
                run={remove}
              >
                <p>
                  The backups stay in the repository, but the cluster forgets the encryption key. Without your own copy
                  of the key, the backups are lost.
                </p>
              </DialogAction>
            </Menu>
          </>
        )
      }
    >
      <Load from={loaded}>
        {(target) => (
          <div className="stack">
            {target.damage && <Notice kind="bad">Verification has found damage: {target.damage}</Notice>}
            {target.error && <Notice kind="bad">{target.error}</Notice>}
            <Facts
              items={[
                ["Description", target.description],
                ["Location", target.location],
                ["Credentials", target.credentials.join(", ")],
                ["Last verified", format.time(target.verified_at) ? <Ago time={target.verified_at} /> : "Never"],
                ["Last pruned", format.time(target.pruned_at) ? <Ago time={target.pruned_at} /> : "Never"],
              ]}
            />
            <Section title="Retention and maintenance">
              <Facts items={policyOf(target.config, keys)} />
            </Section>
            <Activity project="default" />
          </div>
        )}
      </Load>
    </Page>
  );
}

function EditTarget({ target }: { target: BackupTarget }) {
  const [config, setConfig] = useState(target.config);
  const save = (values: Values) =>
    call("PATCH", urls.backupTargets.one(target.name), {
      description: values.text("description"),
      location: values.text("location"),
      key: values.text("key"),
      config: { ...Object.fromEntries(Object.keys(target.config).map((key) => [key, ""])), ...config },
      credentials: enteredCredentials(target.location, values),
    });
  const help = "Leave empty to keep the current value";
  return (
    <DialogAction label="Edit" icon={Pencil} submit="Save" title={`Edit target ${target.name}`} done="Saved" run={save}>
      <Input label="Description" name="description" defaultValue={target.description} />
      <Input label="Location" name="location" defaultValue={target.location} required />
      <Credentials location={target.location} help={help} />
      <Input label="Key of the repository" name="key" help={help} type="password" autoComplete="new-password" />
      <h3>Configuration</h3>
      <KeysForm entity={ENTITY} config={config} onChange={setConfig} />
    </DialogAction>
  );
}
