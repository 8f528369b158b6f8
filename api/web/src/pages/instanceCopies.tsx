/** The dialogs that copy an instance, publish it as an image, and move it to another pool or project. */

import { Copy as CopyIcon, Database, FolderInput, PackagePlus } from "lucide-react";
import { useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { messageOf, useApi } from "../api/live";
import { setPower, urlOf, withUndo } from "../api/steps";
import type { Instance, Named } from "../api/types";
import * as urls from "../api/urls";
import { DialogAction, type Values, notify } from "../components/actions";
import { Check, Input, Select } from "../components/basics";
import { useScope, useTargets } from "../context";
import { isActive } from "../instances";
import { mainDevices, separateDevices } from "../instanceConfig";
import { LatestProgress } from "./Operations";
import { useChoices } from "./instanceFields";

interface Props {
  instance: Instance;
}

const pageOf = (name: string, project: string) =>
  query(path`/instances/${name}`, { project: project === "default" ? undefined : project });

/** Return the projects in which the user may create instances. */
function useProjects(): string[] {
  const { may } = useScope();
  const projects = useApi<Named[]>(urls.projects.expanded).data ?? [];
  return projects.map((project) => project.name).filter((name) => may("create", "instances", name));
}

export function Copy({ instance }: Props) {
  const { onInstance } = useScope();
  const navigate = useNavigate();
  const projects = useProjects();
  const { name, project, expanded_devices: devices } = instance;
  if (!projects.length || !onInstance("can_access_files", name)) return null;
  const separate = separateDevices(devices);
  const copy = async ({ text, flag }: Values) => {
    const [rootName, root] = mainDevices(devices).root;
    await call("POST", query(urls.instances.all, { project: text("project"), target: text("target") }), {
      name: text("name"),
      type: instance.type,
      source: { type: "copy", source: name, project, instance_only: !flag("snapshots") },
      devices: {
        ...(flag("separate") && separate),
        ...(text("pool") && { [rootName]: { ...root, pool: text("pool") } }),
      },
    });
    navigate(pageOf(text("name"), text("project")));
  };
  return (
    <DialogAction label="Copy" icon={CopyIcon} title={`Copy instance ${name}`} done={`Copied ${name}`} run={copy}>
      <Input label="Name of the copy" name="name" required defaultValue={`${name}-copy`} />
      <Select label="Into project" name="project" options={projects} defaultValue={project} />
      <CopyPlace />
      <Check name="snapshots" label="Include the snapshots" defaultChecked />
      {Object.keys(separate).length > 0 && (
        <Check
          name="separate"
          label="Leave out its volumes, ports and static addresses, which both would use"
          defaultChecked
        />
      )}
      <LatestProgress description="Creating instance" />
    </DialogAction>
  );
}

function CopyPlace() {
  const targets = useTargets();
  const same: [string, string] = ["", "The same"];
  return (
    <div className="columns">
      <Select label="Pool" name="pool" options={[same, ...useChoices().pools]} />
      {targets.length > 0 && <Select label="Member" name="target" options={[["", "Automatic"], ...targets]} />}
    </div>
  );
}

export function Publish({ instance }: Props) {
  const { api, may, onInstance } = useScope();
  const { name } = instance;
  if (!may("create", "images") || !onInstance("can_access_files", name)) return null;
  const publish = async ({ text }: Values) => {
    const from = (type: string, source: string) =>
      call("POST", api(urls.images.all), {
        source: { type, name: source },
        aliases: text("alias") ? [{ name: text("alias") }] : [],
        properties: text("description") ? { description: text("description") } : {},
      });
    if (!isActive(instance)) return from("instance", name);
    const snapshots = urls.snapshots(urls.instances.one(name));
    const snapshot = `publish-${Date.now()}`;
    // The temporary snapshot expires by itself if this page is closed before the snapshot is deleted.
    await call("POST", api(snapshots.all), { name: snapshot, expires_at: new Date(Date.now() + 86_400_000) });
    try {
      await from("snapshot", `${name}/${snapshot}`);
    } finally {
      await call("DELETE", api(snapshots.one(snapshot)));
    }
  };
  return (
    <DialogAction
      label="Publish"
      icon={PackagePlus}
      title={`Publish ${name} as an image`}
      done={`Published ${name}`}
      run={publish}
    >
      <p>
        The image gets the files of the instance's root disk, including any passwords and keys.
        {isActive(instance) && " The instance keeps running, and the image is made from a temporary snapshot."}
      </p>
      {may("create", "image_aliases") && (
        <Input label="Alias" name="alias" help="A name by which to launch the image" />
      )}
      <Input label="Description" name="description" />
    </DialogAction>
  );
}

/** Move an instance to another pool or project. One that runs is stopped for that, and started again. */
async function relocate(instance: Instance, to: { pool?: string; project?: string }): Promise<void> {
  const wasActive = isActive(instance);
  if (wasActive && instance.ephemeral)
    throw new Error(
      "The instance is ephemeral, so stopping it for the move would delete it. Copy the instance instead",
    );
  await withUndo(async (undo) => {
    if (wasActive) {
      await setPower(instance, "stop");
      undo("start it again", () => setPower(instance, "start"));
    }
    await call("POST", urlOf(instance), { name: instance.name, migration: true, ...to });
  });
  if (!wasActive) return;
  await setPower({ name: instance.name, project: to.project ?? instance.project }, "start").catch((error) =>
    notify("bad", `${instance.name} was moved, but did not start: ${messageOf(error)}`),
  );
}

const Restart = ({ instance }: Props) =>
  isActive(instance) && <p>The instance is shut down for the move, and then started again.</p>;

export function ChangePool({ instance, pools }: Props & { pools: string[] }) {
  if (!pools.length) return null;
  return (
    <DialogAction
      label="Change pool"
      icon={Database}
      submit="Move"
      title={`Move ${instance.name} to another pool`}
      done={`Moved ${instance.name}`}
      run={({ text }) => relocate(instance, { pool: text("pool") })}
    >
      <Select
        label="To pool"
        name="pool"
        options={pools}
        help="The instance's root disk and snapshots move. Attached volumes stay in their pools"
      />
      <Restart instance={instance} />
    </DialogAction>
  );
}

export function ChangeProject({ instance }: Props) {
  const { onInstance } = useScope();
  const navigate = useNavigate();
  const projects = useProjects().filter((name) => name !== instance.project);
  const { name } = instance;
  if (
    !projects.length ||
    !["can_edit", "can_access_files", "can_delete"].every((entitlement) => onInstance(entitlement, name))
  )
    return null;
  const move = async (project: string) => {
    await relocate(instance, { project });
    navigate(pageOf(name, project), { replace: true });
  };
  return (
    <DialogAction
      label="Change project"
      icon={FolderInput}
      submit="Move"
      title={`Move ${name} to another project`}
      done={`Moved ${name}`}
      run={({ text }) => move(text("project"))}
    >
      <Select
        label="To project"
        name="project"
        options={projects}
        help="The instance's profiles, networks and volumes must exist in that project"
      />
      <Restart instance={instance} />
    </DialogAction>
  );
}
