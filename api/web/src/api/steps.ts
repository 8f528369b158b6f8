/** Jobs of several requests. If one fails, the earlier ones are undone. */

import { type Plan, isComplete } from "../launch";
import { type Attachment, memberOf } from "../instanceConfig";
import { ApiError, call, errorText, get, query, start, wait } from "./client";
import { messageOf } from "./live";
import { currentSecret } from "./session";
import type { Config, Instance, Operation, RestoreChange, TrashEntry } from "./types";
import * as urls from "./urls";

/** Registers how to undo a step. `what` completes the sentence "Could not …". */
export type Undo = (what: string, run: () => Promise<unknown>) => void;

/** Run `work`. If it fails, undo its steps in reverse order, and throw its error together with what is left. */
export async function withUndo(work: (undo: Undo) => Promise<unknown>): Promise<void> {
  const steps: Parameters<Undo>[] = [];
  try {
    await work((...step) => void steps.unshift(step));
  } catch (error) {
    const lines = [messageOf(error)];
    for (const [what, run] of steps) await run().catch((cause) => lines.push(`Could not ${what}: ${messageOf(cause)}`));
    throw new Error(lines.join("\n"));
  }
}

type Identity = Pick<Instance, "name" | "project">;

export const urlOf = ({ name, project }: Identity) => query(urls.instances.one(name), { project });
export const readInstance = async (instance: Identity) => (await get<Instance>(urlOf(instance))).data;

export const setPower = ({ name, project }: Identity, action: "start" | "stop", force = false) =>
  call("PUT", query(urls.instances.state(name), { project }), { action, force, timeout: 60 });

/** Set keys of an instance. An empty value removes its key. */
export async function setKeys(instance: Instance, config: Config, undo: Undo): Promise<void> {
  if (!Object.keys(config).length) return;
  await call("PATCH", urlOf(instance), { config });
  const old = Object.fromEntries(Object.keys(config).map((key) => [key, instance.config[key] ?? ""]));
  undo(`restore the settings of ${instance.name}`, () => call("PATCH", urlOf(instance), { config: old }));
}

/** Protect an instance with its group, and return the operation that makes the first replica and backup. */
export const beginProtection = ({ name, project }: Identity, options: object = {}) =>
  start("PUT", query(urls.instances.protection(name), { project }), options);

/** Remove devices that an instance has itself, which PATCH cannot do. */
export async function removeDevices(instance: Identity, names: string[]): Promise<void> {
  const { data, etag } = await get<Instance>(urlOf(instance));
  const devices = Object.fromEntries(Object.entries(data.devices).filter(([name]) => !names.includes(name)));
  await call("PUT", urlOf(instance), { ...data, devices }, etag);
}

/** Delete what a failed job has created. In the trash, it would count towards the project's limits. */
async function discard(url: string, type: string, { name, project }: Identity): Promise<void> {
  const entries = async () =>
    (await get<TrashEntry[]>(query(urls.trash.expanded, { project }))).data
      .filter((entry) => entry.type === type && entry.name === name)
      .map((entry) => entry.id);
  const earlier = await entries();
  await call("DELETE", url);
  for (const id of await entries())
    if (!earlier.includes(id)) await call("DELETE", query(urls.trash.one(id), { project }));
}

/** Create a volume on an instance's member, if it is new. */
export async function createVolume(instance: Instance, { pool, name, create }: Attachment, undo: Undo): Promise<void> {
  if (!create) return;
  const scope = { project: instance.project, target: memberOf(instance) };
  await call("POST", query(urls.volumes.inPool(pool), scope), create);
  const url = query(urls.volumes.one(pool, name), scope);
  undo(`delete the new volume ${name}`, () => discard(url, "volume", { name, project: instance.project }));
}

/** Send a file from the disk, and wait for its operation. Unlike `fetch`, this reports its progress. */
async function upload(url: string, project: string, file: File, headers: Config, report: Job["report"]) {
  const secret = await currentSecret();
  const request = new XMLHttpRequest();
  request.open("POST", query(url, { project }));
  request.responseType = "json";
  const all = { ...headers, "Content-Type": "application/octet-stream", Authorization: secret && `Bearer ${secret}` };
  for (const [name, value] of Object.entries(all)) if (value) request.setRequestHeader(name, value);
  request.upload.onprogress = ({ loaded, total }) => report(`Uploading ${file.name}`, loaded / total);
  request.upload.onload = () => report(`Importing ${file.name}`);
  await new Promise((resolve) => {
    request.onloadend = resolve;
    request.send(file);
  });
  if (request.status !== 202)
    throw new ApiError(errorText(request.response ?? {}) || "The upload was interrupted", request.status);
  await wait(request.response.metadata.id, project);
}

/** The callbacks and state through which a launch reports to its form. */
export interface Job {
  project: string;
  /** The instance exists already, because an earlier attempt has imported it. */
  isImported: boolean;
  report: (text: string, fraction?: number) => void;
  /** Called when an upload or a restore is complete. Its result is kept after a failure, because it takes long. */
  onKept: () => void;
  /** Called with the operation that makes the first replica and backup. The launch does not wait for it. */
  onProtecting: (operation: Operation) => void;
  /** Throws unless the user accepts the changes of a restore. */
  approve: (changes: RestoreChange[]) => void;
}

async function createInstance(plan: Plan, { project, report, approve }: Job): Promise<unknown> {
  const { name, source, target, pool, profiles, config, devices } = plan;
  const type = plan.isVm ? "virtual-machine" : "container";
  const post = (from: object) =>
    call("POST", query(urls.instances.all, { project, target }), {
      name,
      type,
      source: from,
      profiles,
      config,
      devices,
    });
  const pull = { type: "image", mode: "pull" };
  switch (source.kind) {
    case "image":
      return post({ type: "image", fingerprint: source.fingerprint });
    case "remote":
      return post({ ...pull, server: source.server, protocol: source.protocol, alias: source.alias, image_type: type });
    case "registry":
      return post({ ...pull, protocol: "oci", alias: source.reference });
    case "iso":
      return post({ type: "none" });
    case "backup": {
      const url = query(urls.offsiteBackups.restore(source.id), { project, target });
      const changes = (await call("POST", url, { name, pool, dry_run: true })).metadata?.plan as RestoreChange[];
      approve(changes);
      return call("POST", url, { name, pool, plan: changes });
    }
    default: {
      const headers = { "X-LXD-name": name, "X-LXD-pool": pool };
      return upload(query(urls.instances.all, { target }), project, source.file!, headers, report);
    }
  }
}

/** Carry out a launch plan. After a failure, everything is undone except what was reported to `job.onKept`. */
export async function launch(plan: Plan, job: Job): Promise<void> {
  const identity = { name: plan.name, project: job.project };
  const isImport = plan.source.kind === "disk" || isComplete(plan.source);
  job.report(`Creating ${plan.name}`);
  if (!job.isImported) await createInstance(plan, job);
  await withUndo(async (undo) => {
    if (!isImport) undo(`delete the new instance ${plan.name}`, () => discard(urlOf(identity), "instance", identity));
    const instance = await readInstance(identity);
    if (isImport) job.onKept();
    for (const volume of plan.volumes) await createVolume(instance, volume, undo);
    if (plan.upload) {
      const { file, pool, name } = plan.upload;
      const url = query(urls.volumes.inPool(pool), { target: memberOf(instance) });
      await upload(url, job.project, file, { "X-LXD-name": name, "X-LXD-type": "iso" }, job.report);
      job.onKept();
    }
    job.report(`Configuring ${plan.name}`);
    if (isImport) await setKeys(instance, plan.config, undo);
    const devices = { ...(isImport && plan.devices), ...plan.later };
    if (Object.keys(devices).length) {
      await call("PATCH", urlOf(identity), { devices });
      const added = Object.keys(devices).filter((name) => name !== plan.rootName); // A disk cannot shrink again.
      undo(`remove the new devices of ${plan.name}`, () => removeDevices(identity, added));
    }
    if (plan.start) {
      job.report(`Starting ${plan.name}`);
      await setPower(identity, "start");
      undo(`stop ${plan.name}`, () => setPower(identity, "stop", true));
    }
    if (plan.protect) job.onProtecting(await beginProtection(identity));
    await setKeys(instance, plan.last, undo);
  });
}
