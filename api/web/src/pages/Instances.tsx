import { type FormEvent, useState } from "react";
import { Link, useNavigate } from "react-router-dom";
import { call, path } from "../api/client";
import { messageOf, useApi } from "../api/live";
import type { Image, Instance, Named } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { Action, DialogAction, useRequest, TrashHint } from "../components/actions";
import { Badge, Check, Empty, Input, Load, Notice, Page, Select, TextArea } from "../components/basics";
import { helpText, useKeys } from "../components/keys";
import { useScope, useTargets } from "../context";
import * as format from "../format";
import { RemoteImageFields, imageLabel, remoteSource } from "./Images";
import { LatestProgress } from "./Operations";
import { ReferenceField, registrySource } from "./Registries";

/** Browsers open six connections to a server, and each waiting request holds one. The page needs the others. */
const CONCURRENCY = 4;
const SHUTDOWN_SECONDS = 60;

export const isActive = (instance: Instance) => ["Running", "Ready", "Frozen"].includes(instance.status);
export const isVm = ({ type }: Instance | Image) => type === "virtual-machine";
export const typeLabel = (one: Instance | Image) => (isVm(one) ? "Virtual machine" : "Container");

/** Run `work` for all instances, and then fail with every error. */
async function forEach(instances: Instance[], work: (instance: Instance) => Promise<unknown>): Promise<void> {
  const queue = [...instances];
  const errors: string[] = [];
  const worker = async () => {
    for (let next; (next = queue.shift());) {
      const { name } = next;
      await work(next).catch((error) => errors.push(`${name}: ${messageOf(error)}`));
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, worker));
  if (errors.length) throw new Error(errors.join("\n"));
}

/** The buttons that start, stop and delete one or more instances. Each skips those to which it does not apply. */
export function PowerActions({ instances, onDeleted }: { instances: Instance[]; onDeleted?: () => void }) {
  const { api, onInstance } = useScope();
  const operable = instances.filter((one) => onInstance("can_update_state", one.name));
  const deletable = instances.filter(
    (one) => onInstance("can_delete", one.name) && (!isActive(one) || operable.includes(one)),
  );
  const active = operable.filter(isActive);
  const startable = operable.filter((one) => ["Stopped", "Frozen"].includes(one.status));
  const subject = (some: Instance[]) =>
    some.length === 1 ? `instance ${some[0].name}` : format.count(some.length, "instance");
  const names = (some: Instance[]) =>
    some.length > 1 && <p className="names">{some.map((one) => one.name).join(", ")}</p>;
  const change = ({ name }: Instance, action: string, force = false) =>
    call("PUT", api(urls.instances.state(name)), { action, force, timeout: SHUTDOWN_SECONDS });
  const remove = async (instance: Instance) => {
    if (isActive(instance)) await change(instance, "stop", true);
    if (!(isActive(instance) && instance.ephemeral)) await call("DELETE", api(urls.instances.one(instance.name)));
  };
  return (
    <>
      {operable.length > 0 && (
        <Action
          label="Start"
          disabled={!startable.length}
          run={() => forEach(startable, (one) => change(one, one.status === "Frozen" ? "unfreeze" : "start"))}
        />
      )}
      {operable.length > 0 &&
        ["Restart", "Stop"].map((label) => (
          <DialogAction
            key={label}
            label={label}
            title={`${label} ${subject(active)}?`}
            disabled={!active.length}
            run={({ flag }) => forEach(active, (one) => change(one, label.toLowerCase(), flag("force")))}
          >
            {names(active)}
            <Check name="force" label="Kill the processes instead of shutting down cleanly" />
          </DialogAction>
        ))}
      {deletable.length > 0 && (
        <DialogAction
          label="Delete"
          kind="danger"
          title={`Delete ${subject(deletable)}?`}
          done={`Deleted ${subject(deletable)}`}
          run={() => forEach(deletable, remove).then(onDeleted)}
        >
          {names(deletable)}
          <p>
            {deletable.some(isActive) && "Running processes are killed. "}All files and snapshots are deleted.{" "}
            {deletable.some((one) => one.ephemeral) ? "An ephemeral instance cannot be restored." : <TrashHint />}
          </p>
        </DialogAction>
      )}
    </>
  );
}

export function Instances() {
  const { api, link, isClustered, may, onInstance } = useScope();
  const hasActions = ({ name }: Instance) => onInstance("can_update_state", name) || onInstance("can_delete", name);
  const launch = may("create", "instances") && (
    <Link className="button primary" to={link("/launch")}>
      Launch instance
    </Link>
  );
  return (
    <Page title="Instances" actions={launch}>
      <Load from={useApi<Instance[]>(api(urls.instances.all, { recursion: 1 }))}>
        {(instances) => (
          <Table
            label="instances"
            rows={instances}
            id={(row) => row.name}
            searchable
            bulk={instances.some(hasActions) ? (rows) => <PowerActions instances={rows} /> : undefined}
            empty={<Empty title="No instances yet">{launch && "Launch the first one from an image."}</Empty>}
            columns={[
              {
                title: "Name",
                text: (row) => row.name,
                render: (row) => <Link to={link(path`/instances/${row.name}`)}>{row.name}</Link>,
              },
              { title: "Status", text: (row) => row.status, render: (row) => <Badge>{row.status}</Badge> },
              ...(isClustered ? [{ title: "Member", text: (row: Instance) => row.location }] : []),
              { title: "Type", text: typeLabel, minor: true },
              { title: "Image", text: (row) => row.config["image.description"] ?? "", minor: true },
              { title: "Profiles", text: (row) => row.profiles.join(", "), minor: true },
              { title: "Description", text: (row) => row.description, minor: true },
            ]}
          />
        )}
      </Load>
    </Page>
  );
}

const REGISTRY = "registry";
const REMOTE = "remote";
const DOWNLOADS: [string, string][] = [
  [REMOTE, "From an image server…"],
  [REGISTRY, "From an OCI registry…"],
];

/** Return the configuration keys and values for lines of the form NAME=VALUE. */
function environmentKeys(text: string): string[][] {
  return text
    .split(/\r?\n/)
    .filter((line) => line.trim())
    .map((line) => {
      const [, name, value = ""] = /^\s*([^=\s]+)=(.*)$/.exec(line) ?? [];
      if (!name) throw new Error("Write each line of the environment as NAME=VALUE");
      return [`environment.${name}`, value];
    });
}

export function Launch() {
  const { api, link, inherits, may, onInstance } = useScope();
  const mayDownload = !inherits("images") || may("create", "images");
  const navigate = useNavigate();
  const request = useRequest();
  const keys = useKeys("instance");
  const targets = useTargets();
  const images = useApi<Image[]>(api(urls.images.all, { recursion: 1 }));
  const profiles = useApi<Named[]>(api(urls.profiles.all, { recursion: 1 })).data ?? [];
  const [chosenImage, setImage] = useState("");
  // In the order in which they were chosen, which is the order in which they apply.
  const [chosenProfiles, setProfiles] = useState(["default"]);
  const image = chosenImage || images.data?.[0]?.fingerprint || (mayDownload ? REMOTE : "");
  const [isRemoteVm, setRemoteVm] = useState(false);
  const makesVm = image === REMOTE ? isRemoteVm : images.data?.some((one) => one.fingerprint === image && isVm(one));

  const isApplication =
    image === REGISTRY || images.data?.some((one) => one.fingerprint === image && one.properties.type === "oci");

  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const text = (field: string) => String(form.get(field) ?? "");
    const name = text("name");
    const configured = ["limits.cpu", "limits.memory", "security.secureboot", "cloud-init.user-data"].filter((key) =>
      text(key).trim(),
    );
    const sources: Record<string, object> = { [REMOTE]: remoteSource(text), [REGISTRY]: registrySource(text) };
    void request.run(async () => {
      await call("POST", api(urls.instances.all, { target: text("target") }), {
        name,
        type: makesVm ? "virtual-machine" : "container",
        source: sources[image] ?? { type: "image", fingerprint: image },
        profiles: chosenProfiles,
        config: Object.fromEntries([
          ...configured.map((key) => [key, text(key)]),
          ...environmentKeys(text("environment")),
        ]),
        start: form.has("start"),
      });
      navigate(link(path`/instances/${name}`));
    }, `Created instance ${name}`);
  };

  return (
    <Page title="Launch an instance" parent={["Instances", "/instances"]}>
      <Load from={images}>
        {(local) => (
          <form className="editor stack" onSubmit={onSubmit}>
            <Input label="Name" name="name" required autoFocus help="Letters, digits and hyphens" />
            <Select
              label="Image"
              required
              value={image}
              onChange={(event) => setImage(event.target.value)}
              options={[
                ...local.map((one): [string, string] => [
                  one.fingerprint,
                  imageLabel(one) + (isVm(one) ? " (virtual machine)" : ""),
                ]),
                ...(mayDownload ? DOWNLOADS : []),
              ]}
            />
            {image === REGISTRY && <ReferenceField />}
            {image === REMOTE && <RemoteImageFields />}
            {image === REMOTE && (
              <Check
                label="Create a virtual machine"
                checked={isRemoteVm}
                onChange={(event) => setRemoteVm(event.target.checked)}
              />
            )}
            {makesVm && <Check label="Turn off Secure Boot" name="security.secureboot" value="false" />}
            <fieldset className="plain">
              <legend>Profiles</legend>
              <div className="row">
                {profiles.map(({ name }) => (
                  <Check
                    key={name}
                    label={name}
                    checked={chosenProfiles.includes(name)}
                    onChange={(event) =>
                      setProfiles([
                        ...chosenProfiles.filter((one) => one !== name),
                        ...(event.target.checked ? [name] : []),
                      ])
                    }
                  />
                ))}
              </div>
            </fieldset>
            {targets.length > 0 && (
              <Select label="Member" name="target" options={[["", "Let the cluster choose"], ...targets]} />
            )}
            <div className="columns">
              <Input
                label="CPU limit"
                name="limits.cpu"
                placeholder={makesVm ? "1" : "Unlimited"}
                help={helpText(keys["limits.cpu"])}
              />
              <Input
                label="Memory limit"
                name="limits.memory"
                placeholder={makesVm ? "1GiB" : "Unlimited"}
                help={helpText(keys["limits.memory"])}
              />
            </div>
            {isApplication && (
              <TextArea label="Environment" name="environment" rows={3} help="One NAME=VALUE per line" />
            )}
            {!isApplication && (
              <TextArea
                label="cloud-init user data"
                name="cloud-init.user-data"
                rows={5}
                placeholder="#cloud-config"
                help={helpText(keys["cloud-init.user-data"])}
              />
            )}
            {onInstance("can_update_state", "*") && <Check label="Start it" name="start" defaultChecked />}
            {request.error && <Notice kind="bad">{request.error}</Notice>}
            <div className="row">
              <button className="primary" aria-busy={request.isBusy} disabled={request.isBusy}>
                Launch
              </button>
              {request.isBusy && <LatestProgress description="Creating instance" />}
            </div>
          </form>
        )}
      </Load>
    </Page>
  );
}
