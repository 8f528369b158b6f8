/** The first tab of an instance's page: what is wrong, its state, address and usage, and then its settings. */

import { Info } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router-dom";
import { path } from "../api/client";
import { type Reading, useApi, useReadings } from "../api/live";
import type { Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { LIVE_SECONDS, UsageCharts } from "../components/UsageCharts";
import { Ago, Badge, Notice, useNow } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";
import { mainDevices, showSize } from "../instanceConfig";
import { isActive, statusOf } from "../instances";
import { addressesOf, usageBetween } from "../usage";
import { Details, Panel, withNote } from "./instancePanels";
import { InstanceSettings } from "./instanceSettings";

const SAMPLE_SECONDS = 2;
const MAX_HEALTH_OUTPUT = 300;

interface Props {
  instance: Instance;
  state?: InstanceState;
}

export function Overview({ instance }: { instance: Instance }) {
  const { api } = useScope();
  // Usage and the confirmations of a replica cause no events, so they are sampled while the page is visible.
  const isSampled = isActive(instance) || "cluster.failover" in instance.expanded_config;
  const loaded = useApi<InstanceState>(
    instance.status === "Error" ? null : api(urls.instances.state(instance.name)),
    isSampled ? SAMPLE_SECONDS : undefined,
  );
  const readings = useReadings(loaded, LIVE_SECONDS / SAMPLE_SECONDS + 2);
  // An earlier reading would go on saying "Healthy" for an instance that no longer answers.
  const state = loaded.error ? undefined : loaded.data;
  return (
    <div className="stack instance-overview">
      {loaded.error && (
        <Notice kind="warn">
          Cannot read the state of {instance.name}: {loaded.error.message}
        </Notice>
      )}
      <Troubles instance={instance} state={state} />
      <Summary instance={instance} state={state} readings={readings} />
      <InstanceSettings instance={instance} state={state}>
        <About instance={instance} state={state} />
      </InstanceSettings>
      {instance.status !== "Error" && (
        <UsageCharts
          url={api(urls.instances["usage-history"](instance.name))}
          live={isActive(instance) ? readings : undefined}
        />
      )}
    </div>
  );
}

function Troubles({ instance, state }: Props) {
  const { link, onInstance } = useScope();
  const { name, failure, location } = instance;
  const health = state?.health;
  const logs = onInstance("can_access_console", name) && (
    <Link to={link(path`/instances/${name}/logs`)}>Read its output</Link>
  );
  if (instance.status === "Error")
    return (
      <Notice kind="bad">
        The state of {name} is not known, because its member {location} does not respond.
      </Notice>
    );
  return (
    <>
      {failure && (
        <Notice kind={isActive(instance) && !failure.is_restarting ? "info" : "bad"}>
          {name} failed <Ago time={failure.at} />: {failure.reason}.{" "}
          {failure.restarts > 0 && `Restarts in a row: ${failure.restarts}. `}
          {logs}
        </Notice>
      )}
      {health?.message && (
        <Notice kind={health.status === "unhealthy" ? "bad" : "info"}>
          The last health check failed:{" "}
          {[health.message, health.output.trim().slice(-MAX_HEALTH_OUTPUT)].filter(Boolean).join(": ")}
        </Notice>
      )}
      {state?.update_error && <Notice kind="warn">The last update failed: {state.update_error}</Notice>}
    </>
  );
}

function Summary({ instance, state, readings }: Props & { readings: Reading<InstanceState>[] }) {
  const now = useNow(10);
  const live = isActive(instance) ? state : undefined;
  const config = instance.expanded_config;
  const [before, after] = readings.slice(-2);
  const cpu = live && after ? usageBetween(before.data, after.data, after.at - before.at).cpu : undefined;
  const [rootName, root] = mainDevices(instance.expanded_devices).root;
  const disk = state?.disk?.[rootName];
  const memory = live?.memory;
  const uptime = live && format.time(live.started_at) && format.ago((now - Date.parse(live.started_at)) / 1000);
  const internal = addressesOf(live);
  const limitOf = (total = 0, key = "") => (key ? `of ${total > 0 ? format.bytes(total) : showSize(key)}` : "");
  return (
    <dl className="card instance-summary">
      <div>
        <dt>State</dt>
        <dd>
          <div className="row">
            <Badge>{statusOf(instance)}</Badge>
            {live?.health && <Badge>{live.health.status}</Badge>}
          </div>
          {uptime && <small className="subtitle">Started {uptime}</small>}
        </dd>
      </div>
      <div className="address">
        <dt>Reached at</dt>
        <dd>
          {instance.endpoints?.length ? (
            <Endpoints instance={instance} state={live} />
          ) : (
            withNote(internal[0] ?? <Absent />, internal.length > 0 && "Only on its own network")
          )}
        </dd>
      </div>
      <Figure label="CPU" value={cpu !== undefined && format.percent(cpu)} note="of one core" />
      <Figure
        label="Memory"
        value={!!memory?.usage && format.bytes(memory.usage)}
        note={limitOf(memory?.total, config["limits.memory"]) || "used"}
        fraction={config["limits.memory"] && memory?.total ? memory.usage / memory.total : undefined}
      />
      {disk && disk.usage > 0 && (
        <Figure
          label="Root disk"
          value={format.bytes(disk.usage)}
          note={(limitOf(disk.total, root.size) || "used") + format.estimateAge(disk.measured_at)}
          fraction={root.size && disk.total > 0 ? disk.usage / disk.total : undefined}
        />
      )}
    </dl>
  );
}

const Absent = () => <span className="muted">–</span>;

function Figure({
  label,
  value,
  note,
  fraction,
}: {
  label: string;
  value: ReactNode;
  note: string;
  fraction?: number;
}) {
  return (
    <div>
      <dt>{label}</dt>
      <dd>
        <span className="figure">{value || <Absent />}</span> {value && <small className="subtitle">{note}</small>}
        {value && fraction !== undefined && (
          <progress
            className={fraction > 0.85 ? "bad" : ""}
            value={Math.min(fraction, 1)}
            aria-label={`${label} used`}
          />
        )}
      </dd>
    </div>
  );
}

function About({ instance, state }: Props) {
  const { link, may } = useScope();
  const profiles = instance.profiles.map((name) =>
    may("view", "profiles") ? (
      <Link key={name} to={link(path`/profiles/${name}`)}>
        {name}
      </Link>
    ) : (
      <span key={name}>{name}</span>
    ),
  );
  return (
    <Panel title="Details" icon={Info}>
      <Details
        items={[
          ["Image", instance.config["image.description"]],
          ["Architecture", instance.architecture],
          ["Profiles", profiles.length > 0 && <span className="row">{profiles}</span>],
          ["Created", format.time(instance.created_at)],
          ["Processes", state?.processes === -1 ? "Unknown: the agent is not running" : state?.processes],
          ["Last exit status", (instance.failure?.exit_status ?? state?.exit_status)?.toString()],
        ]}
      />
    </Panel>
  );
}
