import {
  ArrowRightLeft,
  Box,
  Download,
  Layers,
  Monitor,
  PowerOff,
  ScrollText,
  Server,
  TextCursorInput,
} from "lucide-react";
import { type ReactNode, Suspense, lazy } from "react";
import { Link, useNavigate } from "react-router-dom";
import { call, download, path } from "../api/client";
import { useApi } from "../api/live";
import type { Instance as InstanceType } from "../api/types";
import * as urls from "../api/urls";
import { Editor } from "../components/Editor";
import { LogFile, LogView } from "../components/LogView";
import { PowerActions } from "../components/PowerActions";
import { Table } from "../components/Table";
import { DialogAction } from "../components/actions";
import { Badge, Check, Empty, Input, ListInput, Load, Page, Section, Select } from "../components/basics";
import { useNames, useParameter, useScope, useTargets } from "../context";
import { workloadOf } from "../instanceConfig";
import { isActive, isVm, statusOf, typeLabel } from "../instances";
import { mayOpen } from "../menu";
import { HistoryList } from "./History";
import { LatestProgress } from "./Operations";
import { Snapshots } from "./Snapshots";
import { BackupsOf } from "./backups";
import { InstanceFiles } from "./files";
import { UpdateImage } from "./imageUpdate";
import { ChangeProject, Copy, Publish } from "./instanceCopies";
import { Overview } from "./instanceOverview";

const Terminal = lazy(() => import("../components/Terminal"));
const Screen = lazy(() => import("../components/Screen"));
const FIELDS = ["architecture", "description", "ephemeral", "profiles", "config", "devices"];
const OUTPUT = "Output";

interface Props {
  instance: InstanceType;
  url: string;
}

export function Instance() {
  const [name] = useNames();
  const { api, link, onInstance } = useScope();
  const navigate = useNavigate();
  const url = urls.instances.one(name);
  const loaded = useApi<InstanceType>(api(url));
  const instance = loaded.data;
  const mayEdit = onInstance("can_edit", name);
  return (
    <Page
      title={name}
      parent={["Instances", "/instances"]}
      badge={instance && <Badge>{statusOf(instance)}</Badge>}
      subtitle={instance && <Subtitle instance={instance} />}
      actions={
        instance && (
          <PowerActions key={url} instances={[instance]} layout="page" onDeleted={() => navigate(link("/instances"))}>
            {mayEdit && <UpdateImage instance={instance} />}
            {mayEdit && <Rename instance={instance} url={url} />}
            {mayEdit && <Move instance={instance} url={url} />}
            <ChangeProject instance={instance} />
            <Copy instance={instance} />
            <Publish instance={instance} />
            {onInstance("can_manage_backups", name) && <Export instance={instance} url={url} />}
          </PowerActions>
        )
      }
    >
      <Load from={loaded}>{(instance) => <Sections key={url} instance={instance} url={url} />}</Load>
    </Page>
  );
}

function Subtitle({ instance }: Pick<Props, "instance">) {
  const scope = useScope();
  const { isClustered, link } = scope;
  const { description, location, stack } = instance;
  return (
    <span className="instance-subtitle">
      <span>
        {isVm(instance) ? <Monitor /> : <Box />}{" "}
        {workloadOf(instance) === "application" ? "Application" : typeLabel(instance)}
      </span>
      {isClustered && (
        <span>
          <Server /> On{" "}
          {mayOpen(scope, "cluster") ? <Link to={link(path`/cluster/${location}`)}>{location}</Link> : location}
        </span>
      )}
      {stack && (
        <span>
          <Layers /> In the stack <Link to={link(path`/stacks/${stack}`)}>{stack}</Link>
        </span>
      )}
      {description && <span>{description}</span>}
    </span>
  );
}

/** A view that has its own address. Its content is false if the user's roles do not include it. */
type View = [segment: string, content: ReactNode, label?: string];

/** The tabs and the present view. A tab with several views has a switch between them. */
function Sections({ instance, url }: Props) {
  const [name, segment = ""] = useNames();
  const { api, link, isAdmin, may, onInstance } = useScope();
  const can = (entitlement: string) => onInstance(entitlement, name);
  const hasConsole = can("can_access_console");
  const all: Record<string, View[]> = {
    Overview: [["", <Overview instance={instance} />]],
    Logs: [["logs", (can("can_exec") || hasConsole) && <Logs instance={instance} url={url} />]],
    Terminal: [
      ["terminal", can("can_exec") && <WhileRunning instance={instance} kind="exec" />, "Shell"],
      ["console", hasConsole && <WhileRunning instance={instance} kind="console" />, "Console"],
    ],
    Screen: [["screen", hasConsole && isVm(instance) && <WhileRunning instance={instance} kind="screen" />]],
    Files: [["files", can("can_access_files") && <InstanceFiles instance={instance} />]],
    Snapshots: [["snapshots", <Snapshots url={url} noun="instance" name={name} />]],
    Backups: [["backups", may("view", "instances") && <BackupsOf kind="instance" name={name} />]],
    Configuration: [
      ["configuration", <Configuration instance={instance} url={url} />, "Keys"],
      ["devices", <Devices instance={instance} url={url} />, "Devices"],
    ],
    History: [["history", isAdmin && <HistoryList object={api(url)} />]],
  };
  const tabs = Object.entries(all)
    .map(([title, views]) => ({ title, views: views.filter(([, content]) => content) }))
    .filter(({ views }) => views.length);
  const isShown = (view: View) => view[0] === segment;
  const tab = tabs.find(({ views }) => views.some(isShown));
  const to = (view: View) => link(path`/instances/${name}` + (view[0] && `/${view[0]}`));
  return (
    <>
      <nav className="tabs" aria-label="Sections">
        {tabs.map(({ title, views }) => (
          <Link
            key={title}
            to={to(views[0])}
            className={title === tab?.title ? "active" : undefined}
            aria-current={title === tab?.title ? "page" : undefined}
          >
            {title}
          </Link>
        ))}
      </nav>
      {tab && tab.views.length > 1 && (
        <nav className="segments instance-views" aria-label={tab.title}>
          {tab.views.map((view) => (
            <Link key={view[0]} to={to(view)} aria-current={isShown(view) ? "page" : undefined}>
              {view[2]}
            </Link>
          ))}
        </nav>
      )}
      <div className="instance-view">
        <Suspense key={segment}>
          {tab?.views.find(isShown)![1] ?? (
            <Empty title="This section does not exist, or your roles do not include it" />
          )}
        </Suspense>
      </div>
    </>
  );
}

function WhileRunning({ instance, kind }: { instance: InstanceType; kind: "exec" | "console" | "screen" }) {
  const { name, location, status } = instance;
  if (isActive(instance) && status !== "Frozen")
    return kind === "screen" ? <Screen name={name} /> : <Terminal key={kind} name={name} kind={kind} />;
  if (status === "Error")
    return (
      <Empty title={`${name} cannot be reached`} icon={PowerOff}>
        Its member {location} does not respond.
      </Empty>
    );
  return (
    <Empty title={`${name} is not running`} icon={PowerOff}>
      Start the instance to connect to it.
    </Empty>
  );
}

function Logs({ instance, url }: Props) {
  const { api, onInstance } = useScope();
  const listed = useApi<string[]>(onInstance("can_exec", instance.name) ? api(urls.logs(url).all) : null).data ?? [];
  const files = listed.map((file) => decodeURIComponent(file.split("?")[0].split("/").at(-1)!));
  const [chosen, choose] = useParameter("file");
  const options = onInstance("can_access_console", instance.name) ? [OUTPUT, ...files] : files;
  const file = chosen || options[0];
  if (!file) return <Empty title="No logs" icon={ScrollText} />;
  const choice = options.length > 1 && (
    <select aria-label="Log" value={file} onChange={(event) => choose(event.target.value)}>
      {options.map((option) => (
        <option key={option}>{option}</option>
      ))}
    </select>
  );
  if (file === OUTPUT) return <LogView instances={[instance]} tools={choice} />;
  return <LogFile key={file} url={api(urls.logs(url).one(file))} tools={choice} />;
}

function Devices({ instance, url }: Props) {
  const { api, onInstance } = useScope();
  const inherited = Object.entries(instance.expanded_devices).filter(([name]) => !(name in instance.devices));
  return (
    <>
      <Editor url={api(url)} fields={FIELDS} only={["devices"]} readOnly={!onInstance("can_edit", instance.name)} />
      <Section title="From profiles">
        <Table
          label="inherited devices"
          rows={inherited}
          id={([name]) => name}
          empty={<Empty title="Its profiles add no devices" />}
          columns={[
            { title: "Name", text: ([name]) => name },
            { title: "Type", text: ([, device]) => device.type },
            {
              title: "Keys",
              text: ([, { type: _type, ...keys }]) =>
                Object.entries(keys)
                  .map((pair) => pair.join("="))
                  .join(", "),
            },
          ]}
        />
      </Section>
    </>
  );
}

function Configuration({ instance, url }: Props) {
  const { api, onInstance } = useScope();
  return (
    <Editor
      url={api(url)}
      readOnly={!onInstance("can_edit", instance.name)}
      fields={FIELDS}
      entity="instance"
      only={["description", "config"]}
    >
      {(value, change) => (
        <ListInput
          label="Profiles"
          help="Later profiles override earlier profiles"
          value={value.profiles}
          onChange={(profiles) => change({ profiles })}
        />
      )}
    </Editor>
  );
}

function Move({ instance, url }: Props) {
  const { api } = useScope();
  const targets = useTargets().filter((name) => name !== instance.location);
  const move = (target: string, live: boolean, with_group: boolean) =>
    call("POST", api(url, { target }), { name: instance.name, migration: true, live, with_group });
  const hasVolumes = Object.values(instance.expanded_devices).some((device) => device.pool && device.source);
  if (!targets.length) return null;
  return (
    <DialogAction
      label="Move"
      icon={ArrowRightLeft}
      title={`Move instance ${instance.name}`}
      done={`Moved ${instance.name}`}
      run={({ text, flag }) => move(text("target"), flag("live"), flag("with_group"))}
    >
      <Select label="To member" name="target" options={targets} />
      {hasVolumes && <Check name="with_group" label="Also move and restart the instances that share its volumes" />}
      {isActive(instance) && (
        <Check
          name="live"
          defaultChecked={instance.ephemeral}
          required={instance.ephemeral}
          label={`Keep its processes running. This needs ${isVm(instance) ? "migration.stateful" : "CRIU"}; otherwise the instance is stopped and started again${isVm(instance) ? ". On Ceph, it is paused for about 20 seconds per GiB of memory" : ""}`}
        />
      )}
    </DialogAction>
  );
}

function Rename({ instance, url }: Props) {
  const { api, link } = useScope();
  const navigate = useNavigate();
  const rename = async (name: string) => {
    await call("POST", api(url), { name });
    navigate(link(path`/instances/${name}`), { replace: true });
  };
  return (
    <DialogAction
      label={isActive(instance) ? "Rename (stop it first)" : "Rename"}
      icon={TextCursorInput}
      title={`Rename instance ${instance.name}`}
      disabled={isActive(instance)}
      run={({ text }) => rename(text("name"))}
    >
      <Input label="New name" name="name" required defaultValue={instance.name} help="Letters, digits and hyphens" />
    </DialogAction>
  );
}

function Export({ instance, url }: Props) {
  const { api } = useScope();
  const save = async (file: string, withSnapshots: boolean) => {
    const name = `export-${Date.now()}`;
    const backup = api(urls.backups(url).one(name));
    // The export expires by itself if this page is closed before the download.
    const expires_at = new Date(Date.now() + 86_400_000).toISOString();
    await call("POST", api(urls.backups(url).all), {
      name,
      expires_at,
      instance_only: !withSnapshots,
      compression_algorithm: "gzip",
    });
    try {
      await download(api(urls.backups(url).export(name)), file);
    } finally {
      await call("DELETE", backup);
    }
  };
  return (
    <DialogAction
      label="Export"
      icon={Download}
      title={`Export instance ${instance.name}`}
      run={({ text, flag }) => save(text("file"), flag("snapshots"))}
    >
      <Input
        label="File name"
        name="file"
        required
        defaultValue={`${instance.name}.tar.gz`}
        help="To restore the instance, launch an instance from this export"
      />
      <Check name="snapshots" label="Include the snapshots" defaultChecked />
      <LatestProgress description="Backing up instance" />
    </DialogAction>
  );
}
