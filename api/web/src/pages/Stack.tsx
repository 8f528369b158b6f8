/** The page of a stack: its services, logs, protection and backups. */

import { Archive, Layers } from "lucide-react";
import type { ReactNode } from "react";
import { Link, Route, Routes } from "react-router-dom";
import { path } from "../api/client";
import { useApi } from "../api/live";
import type { BackupSubject, FailoverStatus, Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { LogView } from "../components/LogView";
import { USAGE_SECONDS } from "../components/MemberCard";
import { Menu } from "../components/Menu";
import { StackActions } from "../components/StackActions";
import { Action } from "../components/actions";
import { Ago, Badge, Empty, Facts, Load, Notice, Page, Section, Tabs } from "../components/basics";
import { useNames, useScope } from "../context";
import * as format from "../format";
import { FAILOVER, explanationOf } from "../protection";
import { isTrue } from "../rights";
import { servicesOf, stackState } from "../stacks";
import { worstOf } from "../states";
import { ReplicaAge, lastFailover } from "./Cluster";
import { InstanceTable, useReachability, useSamples } from "./Instances";
import { BackupsOf, backUp } from "./backups";
import { AddFixedAddress, Protect, Unprotect, useProtection } from "./protection";

const PARENT: [string, string] = ["Instances", "/instances"];

export function Stack() {
  const [name] = useNames();
  const loaded = useApi<Instance[]>(useScope().api(urls.instances.all, { recursion: 1 }));
  const instances = useReachability(loaded.data?.filter((instance) => instance.stack === name) ?? []);
  if (instances.length) return <Loaded key={name} name={name} instances={instances} />;
  return (
    <Page title={name} parent={PARENT}>
      <Load from={loaded}>
        {() => (
          <Empty icon={Layers} title="There is no such stack">
            A stack exists for as long as it has an instance.
          </Empty>
        )}
      </Load>
    </Page>
  );
}

function Loaded({ name, instances }: { name: string; instances: Instance[] }) {
  const { isClustered, may, onInstance, onServer } = useScope();
  const samples = useSamples(instances);
  const services = servicesOf(instances);
  const [first] = services;
  const { status, text } = stackState(instances, samples.healthOf);
  const readable = instances.filter((instance) => onInstance("can_access_console", instance.name));
  const tabs: [string, string][] = [["Overview", ""]];
  if (readable.length) tabs.push(["Logs", "/logs"]);
  if (may("view", "instances")) tabs.push(["Backups", "/backups"]);
  const published = instances.filter((instance) => instance.endpoints?.length);
  const memory = instances.reduce((sum, instance) => sum + (samples.stateOf(instance)?.memory.usage ?? 0), 0);
  const member = onServer("can_view_resources") ? (
    <Link to={path`/cluster/${first.location}`}>{first.location}</Link>
  ) : (
    first.location
  );
  const overview = (
    <>
      {status === "Error" && (
        <Notice kind="bad">
          {name} is on {first.location}, which does not respond.
        </Notice>
      )}
      <Facts
        items={[
          ["Services", text || "Unknown"],
          [
            "Reached at",
            published.length
              ? published.map((row) => <Endpoints key={row.name} instance={row} state={samples.stateOf(row)} />)
              : "No published port",
          ],
          ["Member", isClustered && member],
          ["Memory", memory > 0 && format.bytes(memory)],
        ]}
      />
      <Section title="Services">
        <InstanceTable instances={instances} label="services" within="stack" />
      </Section>
      <Protection services={services} />
    </>
  );
  return (
    <Page
      title={name}
      parent={PARENT}
      badge={<Badge>{status}</Badge>}
      subtitle={`Stack of ${format.count(services.length, "service")}`}
      actions={<StackActions instances={instances} layout="page" />}
    >
      <Tabs base={path`/stacks/${name}`} tabs={tabs} />
      <Routes>
        <Route index element={overview} />
        <Route path="logs" element={readable.length > 0 && <LogView instances={readable} />} />
        <Route path="backups" element={<BackupsOf kind="stack" name={name} />} />
      </Routes>
    </Page>
  );
}

function LastBackup({ subject }: { subject: BackupSubject }) {
  return (
    <>
      <Badge>{subject.status}</Badge> <Ago time={subject.last_backup_at} />
      <small className="subtitle">{explanationOf(subject)}</small>
    </>
  );
}

/** Return the failover status of the service that is worst off. It is also known while the member is offline. */
function useFailover(services: Instance[], isProtected: boolean): FailoverStatus | undefined {
  const { api, onServer } = useScope();
  const seesAll = onServer("can_view_resources");
  const [{ name, project, stack }] = services;
  const listed = useApi<FailoverStatus[]>(isProtected && seesAll ? urls.server.failover : null, USAGE_SECONDS);
  const own = useApi<InstanceState>(isProtected && !seesAll ? api(urls.instances.state(name)) : null, USAGE_SECONDS);
  if (!isProtected || listed.error || own.error) return undefined;
  if (!seesAll) return own.data?.failover ?? undefined;
  return worstOf(listed.data?.filter((status) => status.project === project && status.stack === stack) ?? []);
}

/** A stack is protected and backed up as a whole, so the requests name any one of its services. */
function Protection({ services }: { services: Instance[] }) {
  const { onInstance } = useScope();
  const [first] = services;
  const { data: now, error } = useProtection(first, "page");
  const isProtected = isTrue(first.expanded_config[FAILOVER]);
  const failover = useFailover(services, isProtected);
  const runnable = now?.backups.filter((subject) => subject.target && !subject.operation) ?? [];
  const mayEdit = services.every(({ name }) => onInstance("can_edit", name));
  const actions = (
    <>
      {mayEdit && !isProtected && <Protect instance={first} ofStack />}
      {onInstance("can_manage_backups", "*") && now?.backups.some((subject) => subject.target) && (
        <Action
          label="Back up now"
          icon={Archive}
          disabled={!runnable.length}
          done="Started the backup"
          run={() => backUp(runnable)}
        />
      )}
      {mayEdit && now && (
        <Menu name="More protection actions">
          {isProtected && !now.addresses.length && <AddFixedAddress instance={first} ofStack now={now} />}
          {(isProtected || now.addresses.length > 0) && <Unprotect instance={first} ofStack now={now} />}
        </Menu>
      )}
    </>
  );
  const status = failover && (
    <>
      <Badge>{failover.status}</Badge>
      <small className="subtitle">{failover.message}</small>
    </>
  );
  return (
    <Section title="Protection" actions={actions}>
      {error && <Notice kind="warn">The backups and the fixed address could not be read: {error.message}</Notice>}
      <Facts
        items={[
          ["Failover", isProtected ? (status ?? "On") : "Off"],
          ["Replica", failover?.standby && <ReplicaAge status={failover} withStandby />],
          ["Last failover", failover && lastFailover(failover)],
          ["Backups", now?.backups[0] && format.schedule(now.backups[0].schedule)],
          ...(now?.backups ?? [])
            .filter((subject) => subject.target)
            .map((subject): [string, ReactNode] => [
              `Last backup to ${subject.target}`,
              <LastBackup subject={subject} />,
            ]),
          ["Fixed address", now?.addresses.map(({ address }) => address).join(", ")],
        ]}
      />
    </Section>
  );
}
