/** The pages of off-site backups: what is backed up, and the backups themselves. */

import { Archive, CalendarClock, FlaskConical, FolderOpen, Undo2 } from "lucide-react";
import { type ReactNode, useEffect, useState } from "react";
import { Link, Route, Routes, useSearchParams } from "react-router-dom";
import { call, path, query, start } from "../api/client";
import { messageOf, refresh, useApi } from "../api/live";
import type {
  BackupStatus,
  BackupSubject,
  DirectoryEntry,
  Instance,
  Named,
  OffsiteBackup,
  Operation,
  RestoreChange,
  Server,
} from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { type Column, Table } from "../components/Table";
import { Action, Delete, DialogAction, type Values, notify } from "../components/actions";
import {
  Ago,
  Badge,
  Check,
  Empty,
  Input,
  Load,
  Notice,
  Page,
  Section,
  Select,
  Tabs,
  Until,
} from "../components/basics";
import { StackName } from "../components/stackRows";
import { useNames, useParameter, useScope, useTargets } from "../context";
import * as format from "../format";
import { SCHEDULES, explanationOf } from "../protection";
import { stackKeyOf } from "../stacks";
import { OperationTable, isRunning, subjectOf, useKnownOperations } from "./Operations";
import { FileBrowser } from "./files";

/** Seconds between readings of the status. A backup becomes overdue without an event. */
const SAMPLE = 30;
const SCHEDULE = "backups.schedule";
const URGENCY = ["Failed", "Suspect", "Overdue", "Unscheduled", "Pending", "OK", "Excluded"];
const NEEDS_ATTENTION = URGENCY.slice(0, 4);
const DESCRIPTIONS = /^Backing up |backup target$|off-site backup$|^Testing backup$/;

type Subject = Pick<BackupSubject, "kind" | "project" | "name" | "pool">;

function nameOf({ kind, name, pool }: Subject | RestoreChange): string {
  if (kind === "configuration") return "configuration";
  return `${kind} ${kind === "volume" ? `${pool}/${name}` : format.shorten(name)}`;
}

/** The configuration belongs to no project, and is listed in the default one. */
const projectOf = (row: Subject) => row.project || "default";
const kindOf = ({ kind }: Subject) =>
  kind === "instance" ? "instances" : kind === "image" ? "images" : "storage_volumes";
const PROJECT: Column<Subject> = {
  title: "Project",
  text: (row) => row.project,
  summary: ([row]) => row.project,
  minor: true,
};

/** The name of what is backed up, above its kind. */
function ObjectName({ row, note }: { row: Subject; note?: string }) {
  const kind = {
    configuration: "Of the whole cluster",
    image: "Image",
    instance: "Instance",
    volume: `Volume in ${row.pool}`,
  };
  return (
    <>
      <strong>{row.kind === "configuration" ? "Configuration" : format.shorten(row.name)}</strong>
      <small className="subtitle">{[kind[row.kind], note].filter(Boolean).join(" · ")}</small>
    </>
  );
}

/** Return functions that tell whether the user may back up an object, and restore it. */
function useBackupRights() {
  const { isAdmin, may, onInstance } = useScope();
  const mayBackUp = (row: Subject) => {
    if (row.kind === "configuration") return isAdmin;
    if (row.kind === "instance") return onInstance("can_manage_backups", "*", row.project);
    return may("edit", kindOf(row), row.project);
  };
  const mayBrowse = (row: Subject) =>
    mayBackUp(row) &&
    (row.kind === "volume" || (row.kind === "instance" && onInstance("can_access_files", "*", row.project)));
  return {
    mayBackUp,
    mayBrowse,
    mayRestore: (row: Subject) => mayBackUp(row) && may("create", kindOf(row), row.project),
  };
}

/** Return a function that limits a list's URL to the selected project, unless all are chosen. */
function useListUrl(isAll: boolean) {
  const { api } = useScope();
  return (url: string) => (isAll ? query(url, { "all-projects": "true" }) : api(url));
}

export function Backups() {
  const { isAdmin } = useScope();
  const [linked, setLinked] = useParameter("all");
  // The choice outlasts a change of the tab, whose link does not have it.
  const [isAll, setAll] = useState(linked !== "");
  return (
    <Page
      title="Backups"
      actions={
        <>
          <Check
            label="All projects"
            checked={isAll}
            onChange={({ target }) => {
              setAll(target.checked);
              setLinked(target.checked ? "true" : "");
            }}
          />
          {isAdmin && <Schedule />}
        </>
      }
    >
      <Tabs
        base="/backups"
        tabs={[
          ["Status", ""],
          ["Stored backups", "/stored"],
        ]}
      />
      <div className="stack">
        <Activity isAll={isAll} />
        <Routes>
          <Route index element={<Status isAll={isAll} />} />
          <Route path="stored" element={<Stored isAll={isAll} />} />
        </Routes>
      </div>
    </Page>
  );
}

/** The off-site backups of one instance, stack or custom volume. */
export function BackupsOf({
  kind,
  name,
  pool,
}: {
  kind: "instance" | "stack" | "volume";
  name: string;
  pool?: string;
}) {
  const isOwn = (row: Subject & { stack: string }) =>
    kind === "stack"
      ? row.stack === name
      : row.kind === kind && row.name === name && (kind !== "volume" || row.pool === pool);
  const hasVolume = (row: OffsiteBackup) => row.volumes.some((volume) => volume.name === name && volume.pool === pool);
  // The server knows backups and operations by the names of a stack's services.
  const known = kind === "stack" ? undefined : name;
  return (
    <div className="stack">
      <Activity name={known} />
      <Section title="Off-site backups">
        <Status only={isOwn} isStack={kind === "stack"} />
      </Section>
      <Section title="Stored backups">
        <Stored name={known} only={(row) => isOwn(row) || hasVolume(row)} />
      </Section>
    </div>
  );
}

function Schedule() {
  const current = useApi<Server>(urls.server.root).data?.config?.[SCHEDULE];
  return (
    <DialogAction
      label="Set schedule"
      icon={CalendarClock}
      submit="Save"
      title="Schedule the backups of everything"
      done="Saved the schedule"
      run={({ text }) => call("PATCH", urls.server.root, { config: { [SCHEDULE]: text("schedule") } })}
    >
      <ScheduleFields current={String(current ?? "")} />
    </DialogAction>
  );
}

function ScheduleFields({ current }: { current: string }) {
  const [choice, setChoice] = useState(!current || SCHEDULES[current] ? current : "cron");
  return (
    <>
      <Select
        label="Schedule"
        name={choice === "cron" ? undefined : "schedule"}
        help="A project, profile, instance or volume can have a schedule of its own"
        options={[["", "Not scheduled"], ...Object.entries(SCHEDULES), ["cron", "At other times"]]}
        value={choice}
        onChange={(event) => setChoice(event.target.value)}
      />
      {choice === "cron" && (
        <Input
          label="Cron expression"
          name="schedule"
          defaultValue={current}
          help="Such as 30 2 * * * for 2:30 every night, by the server's clock"
          required
        />
      )}
    </>
  );
}

/** The work on backups that is running, or that has failed while this page was open. `name` selects one object's. */
export function Activity({ isAll = false, project, name }: { isAll?: boolean; project?: string; name?: string }) {
  const own = useScope().project;
  const known = useKnownOperations(isAll ? null : (project ?? own)).data ?? [];
  const shown = known
    .filter((operation) => !name || subjectOf(operation) === name)
    .filter(
      (operation) =>
        DESCRIPTIONS.test(operation.description) && (isRunning(operation) || operation.status_code === 400),
    );
  const states = shown.map((operation) => operation.id + operation.status).join();
  useEffect(() => refresh(...urls.OF_OFFSITE_BACKUPS), [states]);
  return (
    shown.length > 0 && (
      <Section title="Activity">
        <OperationTable operations={shown} />
      </Section>
    )
  );
}

/** Start the backups without waiting for them: a browser has only a few connections. */
export async function backUp(subjects: BackupSubject[]): Promise<void> {
  const failures: string[] = [];
  for (const row of subjects) {
    const target = row.kind === "volume" && row.location !== "none" ? row.location : undefined;
    const body = { kind: row.kind, name: row.name, pool: row.pool, backup_target: row.target };
    await start("POST", query(urls.offsiteBackups.all, { project: projectOf(row), target }), body).catch((error) =>
      failures.push(`${nameOf(row)}: ${messageOf(error)}`),
    );
  }
  if (failures.length) throw new Error(`${format.count(failures.length, "backup")} did not start. ${failures[0]}`);
}

function SubjectState({ row, withGroup }: { row: BackupSubject; withGroup?: boolean }) {
  return (
    <>
      <Badge>{row.status}</Badge>
      {row.target && <small className="subtitle">{explanationOf(row)}</small>}
      {withGroup && row.group.length > 0 && <small className="subtitle">Backed up with {row.group.join(", ")}</small>}
      {row.uncovered.length > 0 && <small className="subtitle">Not in any backup: {row.uncovered.join("; ")}</small>}
    </>
  );
}

/** Return a column in which a stack shows its first service, which is the one with the most urgent status. */
const sharedColumn = (
  title: string,
  render: (row: BackupSubject) => ReactNode,
  minor = true,
): Column<BackupSubject> => ({
  title,
  render,
  minor,
  summary: ([row]) => render(row),
});

interface StatusProps {
  isAll?: boolean;
  only?: (row: BackupSubject) => boolean;
  /** `only` selects the services of a stack, instead of one object. */
  isStack?: boolean;
}

function Status({ isAll = false, only, isStack }: StatusProps) {
  const isList = !only || isStack;
  const { isAdmin, link } = useScope();
  const { mayBackUp } = useBackupRights();
  return (
    <Load from={useApi<BackupStatus>(useListUrl(isAll)(urls.offsiteBackups.status), SAMPLE)}>
      {({ paused, subjects }) => {
        const rows = subjects
          .filter(only ?? (() => true))
          .sort((a, b) => URGENCY.indexOf(a.status) - URGENCY.indexOf(b.status));
        const canRun = (row: BackupSubject) => !paused && row.target !== "" && !row.operation;
        const runnable = rows.filter((row) => mayBackUp(row) && canRun(row) && row.status !== "Excluded");
        const lacking = NEEDS_ATTENTION.flatMap((status) => {
          // An object has a row for each target.
          const objects = new Set(
            rows.filter((row) => row.status === status).map((row) => row.project + row.location + nameOf(row)),
          );
          return objects.size ? `${status}: ${format.count(objects.size, "object")}` : [];
        });
        const backUpButton = (row: BackupSubject, subject: string) =>
          mayBackUp(row) && (
            <Action
              label="Back up"
              name={`Back up ${subject} to ${row.target || "a target"}`}
              disabled={!canRun(row)}
              done="Started the backup"
              run={() => backUp([row])}
            />
          );
        return (
          <div className="stack">
            {paused && <Notice kind="warn">Backups are paused until the disaster recovery is confirmed.</Notice>}
            {rows.some((row) => !row.target) && (
              <Notice kind="warn">
                There is no backup target.{" "}
                {isAdmin ? <Link to={link("/backup-targets")}>Add one.</Link> : "Ask an administrator to add one."}
              </Notice>
            )}
            {!only && rows.length > 0 && (
              <div className="row">
                {rows.some(mayBackUp) && (
                  <Action
                    label="Back up all now"
                    icon={Archive}
                    kind="primary"
                    disabled={!runnable.length}
                    done={`Started ${format.count(runnable.length, "backup")}`}
                    run={() => backUp(runnable)}
                  />
                )}
                <span className="muted">{lacking.join(" · ")}</span>
              </div>
            )}
            <Table<BackupSubject>
              label="backup states"
              rows={rows}
              id={(row) => [row.project, nameOf(row), row.location, row.target].join(" ")}
              empty={
                <Empty icon={Archive} title="Nothing to back up">
                  {only ? "A volume is backed up with its instance." : "Instances and custom volumes appear here."}
                </Empty>
              }
              nest={
                isList
                  ? {
                      key: (row) => row.stack && `${stackKeyOf(row)} ${row.target}`,
                      name: ([row]) => `stack ${row.stack} on ${row.target || "no target"}`,
                      actions: ([row]) => backUpButton(row, `stack ${row.stack}`),
                    }
                  : undefined
              }
              columns={[
                ...(isList
                  ? [
                      {
                        title: "Object",
                        render: (row: BackupSubject) => <ObjectName row={row} />,
                        summary: (stack: BackupSubject[]) => <StackName rows={stack} />,
                      },
                    ]
                  : []),
                ...(isAll ? [PROJECT] : []),
                sharedColumn("Target", (row) => row.target || <span className="muted">None</span>),
                {
                  title: "Status",
                  render: (row) => <SubjectState row={row} withGroup={!isList || !row.stack} />,
                  summary: (stack) => (
                    <SubjectState row={{ ...stack[0], uncovered: stack.flatMap((row) => row.uncovered) }} />
                  ),
                },
                sharedColumn(
                  "Last backup",
                  (row) =>
                    row.last_backup_at ? <Ago time={row.last_backup_at} /> : <span className="muted">Never</span>,
                  !!isList,
                ),
                sharedColumn("Next", (row) =>
                  format.time(row.next_backup_at) ? (
                    <Until time={row.next_backup_at} />
                  ) : (
                    <span className="muted">–</span>
                  ),
                ),
                sharedColumn("Tested", (row) =>
                  row.tested_at ? <Ago time={row.tested_at} /> : <span className="muted">Never</span>,
                ),
              ]}
              actions={(row) => !(isList && row.stack) && backUpButton(row, nameOf(row))}
            />
          </div>
        );
      }}
    </Load>
  );
}

const backupUrl = (row: OffsiteBackup, url: (id: string) => string, target?: string) =>
  query(url(row.id), { project: projectOf(row), target });
const titleOf = (row: OffsiteBackup) => `${row.id} of ${nameOf(row)}`;
/** Say what else is in the same backup. */
const companionsOf = ({ stack, group }: OffsiteBackup) =>
  stack ? `Stack ${stack}` : group.length ? `Together with ${group.join(", ")}` : "";

function Stored({
  isAll = false,
  name,
  only,
}: {
  isAll?: boolean;
  name?: string;
  only?: (row: OffsiteBackup) => boolean;
}) {
  const { isAdmin } = useScope();
  const { mayBrowse, mayRestore } = useBackupRights();
  const url = useListUrl(isAll)(query(urls.offsiteBackups.expanded, { name }));
  return (
    <Load from={useApi<OffsiteBackup[]>(url)}>
      {(backups) => (
        <Table<OffsiteBackup>
          label="backups"
          rows={backups.filter(only ?? (() => true))}
          id={(row) => row.id}
          searchable={!only}
          empty={
            <Empty icon={Archive} title="No backups yet">
              A backup appears here when it is complete.
            </Empty>
          }
          columns={[
            {
              title: "Object",
              text: (row) => `${nameOf(row)} ${companionsOf(row)}`,
              render: (row) => <ObjectName row={row} note={companionsOf(row)} />,
            },
            ...(isAll ? [PROJECT] : []),
            {
              title: "Taken",
              number: (row) => Date.parse(row.created_at),
              text: (row) => row.status,
              render: (row) => (
                <>
                  {format.time(row.created_at)} {row.status !== "Good" && <Badge>{row.status}</Badge>}
                  <small className="subtitle">
                    <Ago time={row.created_at} />
                  </small>
                </>
              ),
            },
            { title: "Target", text: (row) => row.target, minor: true },
            { title: "Size", render: (row) => <span className="figure">{format.bytes(row.size)}</span>, minor: true },
            {
              title: "ID",
              text: (row) => row.id,
              render: (row) => <code className="figure">{row.id}</code>,
              minor: true,
            },
          ]}
          actions={(row) => (
            <>
              {row.status !== "Missing" && mayBrowse(row) && (
                <Link
                  className="button"
                  aria-label={`Browse backup ${titleOf(row)}`}
                  to={query(path`/backups/files/${row.id}`, { project: projectOf(row) })}
                >
                  <FolderOpen />
                  Browse
                </Link>
              )}
              {row.kind !== "configuration" && row.status !== "Missing" && mayRestore(row) && <Restore backup={row} />}
              <Menu name={`More actions for backup ${titleOf(row)}`}>
                {row.kind === "instance" && row.status !== "Missing" && mayRestore(row) && <Test backup={row} />}
                {isAdmin && (
                  <Delete
                    noun="backup"
                    name={titleOf(row)}
                    run={() => call("DELETE", backupUrl(row, urls.offsiteBackups.one))}
                  >
                    The backup is removed from target {row.target}, even if no other backup is left.
                    {row.group.length > 0 && ` This backup also contains ${row.group.join(", ")}.`}
                  </Delete>
                )}
              </Menu>
            </>
          )}
        />
      )}
    </Load>
  );
}

const ACTIONS = {
  create: "Create",
  overwrite: "Overwrite",
  attach: "Attach the existing",
  "create-empty": "Create an empty",
  stop: "Stop",
  skip: "Do not restore the",
};

function describe(change: RestoreChange): string {
  return [
    `${ACTIONS[change.action]} `,
    change.path && `${change.path} in `,
    `${nameOf(change)} of project ${change.project}`,
    change.location && ` on ${change.location}`,
    change.used_by.length ? `, which also serves ${change.used_by.join(", ")}` : "",
    change.keeps_snapshot ? ", after taking a snapshot" : "",
    change.starts ? ", and start it" : "",
    ...change.warnings.map((warning) => `. Warning: ${warning}`),
  ].join("");
}

/** A restore that overwrites or shares something, and so waits for consent. */
interface Proposal {
  plan: RestoreChange[];
  carryOut: () => Promise<unknown>;
}

/** Plan a restore, and carry it out at once unless it needs consent. */
async function propose(url: string, body: object, done: string): Promise<Proposal | undefined> {
  const plan = (await call("POST", url, { ...body, dry_run: true })).metadata?.plan as RestoreChange[];
  const carryOut = () => call("POST", url, { ...body, plan }).then(() => notify("good", done));
  if (plan.some((change) => change.action === "overwrite" || change.used_by.length || change.warnings.length)) {
    return { plan, carryOut };
  }
  await carryOut();
}

const ask = (proposal: Proposal | undefined, close: () => void) =>
  proposal && (
    <>
      <ul>
        {proposal.plan.map((change) => (
          <li key={describe(change)}>{describe(change)}</li>
        ))}
      </ul>
      <Action label="Restore like this" kind="danger" run={() => proposal.carryOut().then(close)} />
    </>
  );

const volumesOf = (backup: OffsiteBackup) =>
  backup.kind === "instance" ? backup.volumes.map((volume) => `${volume.pool}/${volume.name}`) : [];

function SharedVolumes({ backup }: { backup: OffsiteBackup }) {
  return volumesOf(backup).map((volume) => (
    <Check
      key={volume}
      label={`Write into volume ${volume} even if it serves another instance`}
      name="overwrite_volumes"
      value={volume}
    />
  ));
}

/** The page with the files in one backup. */
export function BackupFiles() {
  const [, id] = useNames();
  const { api } = useScope();
  const [parameters, setParameters] = useSearchParams();
  const volume = parameters.get("volume") ?? "";
  const loaded = useApi<OffsiteBackup>(api(urls.offsiteBackups.one(id)));
  const choose = (chosen: string) => setParameters(api("", { volume: chosen }));
  return (
    <Page
      title={loaded.data ? `Backup of ${nameOf(loaded.data)}` : "Backup"}
      parent={["Stored backups", "/backups/stored"]}
    >
      <Load from={loaded}>
        {(backup) => (
          <div className="stack">
            <p className="muted">
              Taken {format.time(backup.created_at)}, and kept on {backup.target}.
            </p>
            {volumesOf(backup).length > 0 && (
              <div className="key narrow">
                <Select
                  label="Files of"
                  options={[
                    ["", "The instance"],
                    ...volumesOf(backup).map((volume): [string, string] => [volume, `Volume ${volume}`]),
                  ]}
                  value={volume}
                  onChange={(event) => choose(event.target.value)}
                />
              </div>
            )}
            <FileBrowser
              isFixed
              listUrl={query(backupUrl(backup, urls.offsiteBackups.directory), { volume })}
              fileUrl={query(backupUrl(backup, urls.offsiteBackups.files), { volume })}
              actions={(file, entry) => <RestoreFile {...{ backup, volume, file, entry }} />}
            />
          </div>
        )}
      </Load>
    </Page>
  );
}

interface FileProps {
  backup: OffsiteBackup;
  /** The volume of an instance's backup in which the path `file` is, or "". */
  volume: string;
  file: string;
  entry: DirectoryEntry;
}

function RestoreFile({ backup, volume, file, entry }: FileProps) {
  const restore = ({ text, form }: Values) => {
    const body = {
      name: text("name"),
      volume,
      path: file,
      destination: form.get("destination"),
      overwrite_volumes: form.getAll("overwrite_volumes"),
    };
    return propose(backupUrl(backup, urls.offsiteBackups.restore), body, `Restored ${file}`);
  };
  return (
    <DialogAction
      label="Restore"
      icon={Undo2}
      name={`Restore ${entry.name}`}
      title={`Restore ${file} as of ${format.time(backup.created_at)}`}
      submit="Continue"
      run={restore}
      result={ask}
    >
      <Input
        label={`Into ${volume ? "volume" : backup.kind}`}
        name="name"
        defaultValue={volume ? volume.slice(volume.indexOf("/") + 1) : backup.name}
        required
      />
      <Input
        label="Destination"
        name="destination"
        defaultValue={file}
        required
        help={`Enter another path to keep the current version as well.${entry.is_directory ? " Files that only the destination has are kept." : ""}`}
      />
      {!volume && <SharedVolumes backup={backup} />}
    </DialogAction>
  );
}

/** The choice of what to restore that stands for the whole stack. The others are "" and POOL/VOLUME. */
const WHOLE_STACK = "stack";

function Restore({ backup }: { backup: OffsiteBackup }) {
  const restore = ({ text, flag, form }: Values) => {
    const isStack = text("what") === WHOLE_STACK;
    const body = {
      ...Object.fromEntries(["name", "project", "pool"].map((key) => [key, text(key)])),
      volume: isStack ? "" : text("what"),
      stack: isStack,
      start: flag("start"),
      replace: text("mode") === "replace",
      no_snapshot: flag("no_snapshot"),
      overwrite_volumes: form.getAll("overwrite_volumes"),
      keep_volumes: flag("keep_volumes"),
    };
    return propose(backupUrl(backup, urls.offsiteBackups.restore, text("member")), body, "Restored the backup");
  };
  return (
    <DialogAction
      label="Restore"
      icon={Undo2}
      name={`Restore backup ${titleOf(backup)}`}
      title={`Restore ${backup.stack ? `stack ${backup.stack}` : nameOf(backup)} as of ${format.time(backup.created_at)}`}
      run={restore}
      result={ask}
    >
      {backup.status === "Suspect" && <Notice kind="warn">The target is damaged, and this backup may be too.</Notice>}
      {backup.group.length > 0 && !backup.stack && (
        <p>
          This also restores {backup.group.join(", ")}, unless you keep the existing volumes, or choose one volume or
          file.
        </p>
      )}
      {backup.kind === "image" ? <p>The image is added to its project again.</p> : <RestoreFields backup={backup} />}
    </DialogAction>
  );
}

/** Return `name`, or a name for a copy if an instance or a stack has that name. */
function freeName(name: string, instances: Instance[]): string {
  const taken = new Set(instances.flatMap((instance) => [instance.name, instance.stack]));
  let free = name;
  for (let number = 1; taken.has(free); number++) free = `${name}-copy${number > 1 ? number : ""}`;
  return free;
}

/** Say what the restore of a whole stack does. Under another name or in another project, the stack is a copy. */
function describeStackRestore(backup: OffsiteBackup, isInPlace: boolean, isCopy: boolean): string {
  const services = `${[backup.name, ...backup.group].sort().join(", ")} from the same point in time`;
  if (isCopy)
    return `This makes a copy of ${services}, with networks of its own. The copy gets no fixed address and no published ports, and the original is not changed.`;
  return isInPlace
    ? `This restores ${services}. The stack keeps its present protection, backup schedule and fixed address.`
    : `This creates ${services} again, with the stack's networks, and with its fixed address if that is still available.`;
}

function RestoreFields({ backup }: { backup: OffsiteBackup }) {
  const [mode, setMode] = useState("new");
  const [what, setWhat] = useState(backup.stack ? WHOLE_STACK : "");
  const [project, setProject] = useState("");
  const [typedName, setName] = useState<string>();
  const isStack = what === WHOLE_STACK;
  const volume = isStack ? "" : what;
  const members = useTargets();
  const { may } = useScope();
  const projects = (useApi<Named[]>(urls.projects.expanded).data ?? [])
    .map((project) => project.name)
    .filter((name) => may("create", kindOf(backup), name));
  const pools = useApi<Named[]>(useScope().api(urls.pools.expanded)).data?.map((pool) => pool.name) ?? [];
  const volumes = volumesOf(backup);
  const noun = isStack ? "stack" : volume ? "volume" : backup.kind;
  const saved = isStack ? backup.stack : volume ? volume.slice(volume.indexOf("/") + 1) : backup.name;
  const isOfInstances = backup.kind === "instance" && !volume;
  const mayList = isOfInstances && may("view", "instances", projectOf(backup));
  const listUrl = query(urls.instances.all, { recursion: 1, project: projectOf(backup) });
  const instances = useApi<Instance[]>(mayList ? listUrl : null).data ?? [];
  const exists = instances.some((instance) => (isStack ? instance.stack : instance.name) === saved);
  const name = typedName ?? (mode === "new" && exists ? freeName(saved, instances) : saved);
  const isCopy = name !== saved || (mode === "new" && !["", projectOf(backup)].includes(project));
  const wholes: [string, string][] = backup.stack
    ? [
        [WHOLE_STACK, `The whole stack ${backup.stack}`],
        ["", `Only instance ${backup.name}`],
      ]
    : [["", "The instance"]];
  const asBefore: [string, string] = ["", "As in the backup"];
  return (
    <>
      {(volumes.length > 0 || backup.stack) && (
        <Select
          label="What"
          name="what"
          options={[...wholes, ...volumes.map((volume): [string, string] => [volume, `Only volume ${volume}`])]}
          value={what}
          onChange={(event) => {
            setWhat(event.target.value);
            setName(undefined);
          }}
        />
      )}
      {backup.stack && (
        <p>
          {isStack
            ? describeStackRestore(backup, mode === "replace", isCopy)
            : "The other services of the stack keep their present data."}
        </p>
      )}
      <Select
        label="How"
        help="For single files, browse the backup instead"
        name="mode"
        options={[
          ["new", `As a new ${noun}`],
          ["replace", `In place of the existing ${noun}`],
        ]}
        value={mode}
        onChange={(event) => setMode(event.target.value)}
      />
      <Input
        label={mode === "new" ? "New name" : `Existing ${noun}`}
        name="name"
        value={name}
        onChange={(event) => setName(event.target.value)}
        required
      />
      {isStack && (
        <Check
          key={String(isCopy)}
          label="Start the services that were running"
          name="start"
          defaultChecked={!isCopy}
        />
      )}
      {mode === "new" && (
        <>
          <Select
            label="Into project"
            name="project"
            options={[asBefore, ...projects]}
            value={project}
            onChange={(event) => setProject(event.target.value)}
          />
          <Select label="Pool" name="pool" options={[asBefore, ...pools]} />
          {members.length > 0 && <Select label="Member" name="member" options={[["", "Automatic"], ...members]} />}
        </>
      )}
      {volumes.length > 0 && !volume && (
        <Check label="Attach the existing volumes instead of restoring them" name="keep_volumes" />
      )}
      {mode === "replace" && !volume && <SharedVolumes backup={backup} />}
      {mode === "replace" && (
        <>
          <Check label="Keep no snapshot of what is overwritten" name="no_snapshot" />
          <p>
            The {noun} {isStack ? "is stopped first" : `must be ${noun === "volume" ? "unused" : "stopped"}`}. Its
            current state is kept as a snapshot for seven days.
          </p>
        </>
      )}
    </>
  );
}

function Test({ backup }: { backup: OffsiteBackup }) {
  return (
    <DialogAction
      label="Test"
      icon={FlaskConical}
      name={`Test backup ${titleOf(backup)}`}
      title={`Test the backup of ${backup.name}`}
      run={({ text }) => call("POST", backupUrl(backup, urls.offsiteBackups.test), { command: text("command") })}
      result={(operation: Operation) => (
        <>
          <p>The test has passed.</p>
          <pre className="log card" tabIndex={0}>
            {String(operation.metadata?.output || "(no output)")}
          </pre>
        </>
      )}
    >
      <p>
        The backup is restored as a temporary copy without a network. The command runs in that copy, which is then
        removed.
      </p>
      <Input label="Command" name="command" help="If empty, the instance's backups.test.command" />
    </DialogAction>
  );
}
