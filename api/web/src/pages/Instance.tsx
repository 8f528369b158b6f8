import { ScrollText } from "lucide-react";
import { Suspense, lazy } from "react";
import { Link, Route, Routes, useNavigate } from "react-router-dom";
import { call, download, path } from "../api/client";
import { useApi, useReadings } from "../api/live";
import type { Instance as InstanceType, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Editor } from "../components/Editor";
import { Endpoints } from "../components/Endpoints";
import { LogFile, LogView } from "../components/LogView";
import { PowerActions } from "../components/PowerActions";
import { Table } from "../components/Table";
import { LIVE_SECONDS, UsageCharts } from "../components/UsageCharts";
import { DialogAction } from "../components/actions";
import { Badge, Check, Empty, Facts, Input, ListInput, Load, Page, Section, Select, Tabs } from "../components/basics";
import { useNames, useParameter, useScope, useTargets } from "../context";
import * as format from "../format";
import { isActive, isVm, statusOf, typeLabel } from "../instances";
import { addressesOf } from "../usage";
import { ReplicaAge, lastFailover } from "./Cluster";
import { describeCopy } from "./DivergedData";
import { HistoryList } from "./History";
import { LatestProgress } from "./Operations";
import { Snapshots } from "./Snapshots";
import { BackupsOf } from "./backups";
import { InstanceFiles } from "./files";
import { Health, UpdateImage } from "./health";
import { ChangeProject, Copy, Publish } from "./instanceCopies";
import { InstanceSettings, LastFailure, ProtectionSection } from "./instanceSettings";

const Terminal = lazy(() => import("../components/Terminal"));
const Screen = lazy(() => import("../components/Screen"));
const FIELDS = ["architecture", "description", "ephemeral", "profiles", "config", "devices"];
const SAMPLE_SECONDS = 2;
const OUTPUT = "Output";

interface Props {
  instance: InstanceType;
  url: string;
}

export function Instance() {
  const [name] = useNames();
  const { api, link, isAdmin, may, onInstance } = useScope();
  const navigate = useNavigate();
  const url = urls.instances.one(name);
  const loaded = useApi<InstanceType>(api(url));
  const can = (entitlement: string) => onInstance(entitlement, name);
  const tabsOf = (instance: InstanceType) =>
    Object.entries({
      Terminal: can("can_exec") && <WhileRunning instance={instance} kind="exec" />,
      Console: can("can_access_console") && <WhileRunning instance={instance} kind="console" />,
      Screen: can("can_access_console") && isVm(instance) && <WhileRunning instance={instance} kind="screen" />,
      Logs: (can("can_exec") || can("can_access_console")) && <Logs instance={instance} url={url} />,
      Files: can("can_access_files") && <InstanceFiles instance={instance} />,
      Snapshots: <Snapshots url={url} noun="instance" name={name} />,
      Backups: may("view", "instances") && <BackupsOf kind="instance" name={name} />,
      Devices: <Devices instance={instance} url={url} />,
      Configuration: <Configuration instance={instance} url={url} />,
      History: isAdmin && <HistoryList object={api(url)} />,
    }).filter(([, element]) => element);
  return (
    <Page
      title={name}
      parent={["Instances", "/instances"]}
      badge={loaded.data && <Badge>{statusOf(loaded.data)}</Badge>}
      actions={
        loaded.data && (
          <>
            {can("can_edit") && <UpdateImage instance={loaded.data} />}
            {can("can_edit") && <Rename instance={loaded.data} url={url} />}
            {can("can_edit") && <Move instance={loaded.data} url={url} />}
            <ChangeProject instance={loaded.data} />
            <Copy instance={loaded.data} />
            <Publish instance={loaded.data} />
            {can("can_manage_backups") && <Export instance={loaded.data} url={url} />}
            <PowerActions instances={[loaded.data]} onDeleted={() => navigate(link("/instances"))} />
          </>
        )
      }
    >
      <Load from={loaded}>
        {(instance) => (
          <>
            <Tabs
              base={path`/instances/${name}`}
              tabs={[
                ["Overview", ""],
                ...tabsOf(instance).map(([tab]): [string, string] => [tab, `/${tab.toLowerCase()}`]),
              ]}
            />
            <Suspense>
              <Routes>
                <Route index element={<Overview key={url} instance={instance} />} />
                {tabsOf(instance).map(([tab, element]) => (
                  <Route key={tab} path={tab.toLowerCase()} element={element} />
                ))}
                <Route
                  path="*"
                  element={<Empty title="This section does not exist, or your roles do not include it" />}
                />
              </Routes>
            </Suspense>
          </>
        )}
      </Load>
    </Page>
  );
}

function WhileRunning({ instance, kind }: { instance: InstanceType; kind: "exec" | "console" | "screen" }) {
  if (isActive(instance) && instance.status !== "Frozen")
    return kind === "screen" ? (
      <Screen name={instance.name} />
    ) : (
      <Terminal key={kind} name={instance.name} kind={kind} />
    );
  return <Empty title={`${instance.name} is not running`}>It must be started before you can connect.</Empty>;
}

function Overview({ instance }: Pick<Props, "instance">) {
  const { api, link, isClustered, may } = useScope();
  // Usage and the confirmations of a replica cause no events, so they are sampled while the page is visible.
  const isSampled = isActive(instance) || "cluster.failover" in instance.expanded_config;
  const loaded = useApi<InstanceState>(
    instance.status === "Error" ? null : api(urls.instances.state(instance.name)),
    isSampled ? SAMPLE_SECONDS : undefined,
  );
  const state = loaded.data;
  const readings = useReadings(loaded, LIVE_SECONDS / SAMPLE_SECONDS + 2);
  const failover = state?.failover;
  return (
    <div className="stack">
      <Facts
        items={[
          ["Description", instance.description],
          ["Type", typeLabel(instance)],
          ["Health", state?.health && <Health health={state.health} />],
          ["Last update", state?.update_error],
          ["Member", isClustered && instance.location],
          ["Stack", instance.stack],
          ["Reached at", instance.endpoints && <Endpoints instance={instance} state={state} />],
          ["Addresses", addressesOf(state).join(", ")],
          ["Image", instance.config["image.description"]],
          ["Architecture", instance.architecture],
          ["Created", format.time(instance.created_at)],
          ["Processes", state?.processes === -1 ? "Unknown: the agent is not running" : state?.processes],
          [
            "Profiles",
            <span className="row">
              {may("view", "profiles")
                ? instance.profiles.map((name) => (
                    <Link key={name} to={link(path`/profiles/${name}`)}>
                      {name}
                    </Link>
                  ))
                : instance.profiles.join(", ")}
            </span>,
          ],
        ]}
      />
      <LastFailure instance={instance} state={state} />
      {instance.status === "Error" && (
        <Empty title={`${instance.location} is offline`}>The state of this instance is not known.</Empty>
      )}
      <ProtectionSection
        instance={instance}
        failover={[
          ["Failover", failover && [failover.status, failover.message].filter(Boolean).join(": ")],
          ["Fails over with", failover?.group.join(", ")],
          ["Would not follow", failover?.bound_addresses?.join(". ")],
          ["Replica", failover?.standby && <ReplicaAge status={failover} withStandby />],
          ["Last failover", failover && lastFailover(failover)],
          ["Diverged data", failover?.diverged.map((copy) => `${copy.name}: ${describeCopy(copy)}`).join(". ")],
        ]}
      />
      <InstanceSettings instance={instance} state={state} />
      <UsageCharts
        url={api(urls.instances["usage-history"](instance.name))}
        live={isActive(instance) ? readings : undefined}
      />
    </div>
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
          help="Later ones override earlier ones"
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
          label={`Keep its processes running. This needs ${isVm(instance) ? "migration.stateful" : "CRIU"}; otherwise it is stopped and started again${isVm(instance) ? ". On Ceph, it is paused for about 20 seconds per GiB of memory" : ""}`}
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
      label="Rename"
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
    // It expires by itself if this page is closed first.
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
      title={`Export instance ${instance.name}`}
      run={({ text, flag }) => save(text("file"), flag("snapshots"))}
    >
      <Input
        label="File name"
        name="file"
        required
        defaultValue={`${instance.name}.tar.gz`}
        help="To restore it, launch an instance from this export"
      />
      <Check name="snapshots" label="Include the snapshots" defaultChecked />
      <LatestProgress description="Backing up instance" />
    </DialogAction>
  );
}
