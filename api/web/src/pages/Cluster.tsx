import { ArrowRightLeft, Network, Plus, Settings, ShieldOff, Trash2 } from "lucide-react";
import { type ReactNode, useEffect, useState } from "react";
import { Link, useNavigate } from "react-router-dom";
import { call, path, query, start } from "../api/client";
import { useApi, useLive } from "../api/live";
import type { Config, FailoverStatus, Member, MemberRemoval, Operation, Server } from "../api/types";
import * as urls from "../api/urls";
import { MemberCard, USAGE_SECONDS, useMemberStatus } from "../components/MemberCard";
import { Menu, Trigger } from "../components/Menu";
import { Table } from "../components/Table";
import { UsageCharts } from "../components/UsageCharts";
import { DialogAction, type Values } from "../components/actions";
import { Ago, Badge, Check, Copyable, Empty, Input, Load, Notice, Page, Section, Select } from "../components/basics";
import { BY_STACK, StackName } from "../components/stackRows";
import { useScope } from "../context";
import * as format from "../format";
import { memberAddresses, remainingRedundancy } from "../provision";
import { type Tone, worstOf } from "../states";
import { DivergedData, describeCopy } from "./DivergedData";
import { Problems } from "./Problems";
import { Evacuate, Maintenance } from "./evacuation";
import { ExternalAddresses } from "./listeners";
import "./provisioning.css";

export function Cluster() {
  const { isClustered, isAdmin, onServer } = useScope();
  const health = useLive((live) => live.health);
  const members = useApi<Member[]>(urls.members.expanded);
  const statusOf = useMemberStatus();
  const online = members.data?.filter((member) => statusOf(member) !== "Offline");
  return (
    <Page
      title={isClustered ? "Cluster" : "Server"}
      actions={isAdmin && (isClustered ? <AddMember /> : <EnableClustering />)}
    >
      {onServer("can_view_warnings") && <Problems />}
      {isClustered && (
        <dl className="grid figures">
          <Figure
            label="Members online"
            value={online && `${online.length} of ${members.data!.length}`}
            tone={online?.length === members.data?.length ? undefined : "bad"}
          />
          <Figure label="Leader" value={health && (health.leader || "None")} />
          <Figure
            label="Quorum"
            value={health && (health.has_quorum ? "Yes" : "Lost")}
            tone={health?.has_quorum === false ? "bad" : undefined}
          />
          <Figure
            label="Members that may still fail"
            value={health && String(health.may_fail)}
            tone={health?.may_fail === 0 ? "warn" : undefined}
          />
        </dl>
      )}
      {onServer("can_view_resources") && (
        <Section title={isClustered ? "Members" : "Usage"}>
          <Load from={members}>
            {(all) => (
              <div className="grid">
                {all.map((member) => (
                  <MemberCard
                    key={member.server_name}
                    member={member}
                    subtitle={isClustered && `${roleOf(member)} · ${member.url.replace("https://", "")}`}
                  >
                    {isClustered && isAdmin && <MemberActions member={member} />}
                  </MemberCard>
                ))}
              </div>
            )}
          </Load>
        </Section>
      )}
      {!isClustered && members.data && <MemberCharts name={members.data[0].server_name} />}
      {isClustered && onServer("can_view_resources") && <Failover />}
      <DivergedData />
      {isClustered && onServer("can_view_resources") && <ExternalAddresses />}
    </Page>
  );
}

export function MemberCharts({ name }: { name: string }) {
  return (
    useScope().onServer("can_view_resources") && (
      <UsageCharts title="Usage over time" url={urls.members["usage-history"](name)} />
    )
  );
}

function Figure({ label, value, tone }: { label: string; value?: string; tone?: Tone }) {
  return (
    <div className="card">
      <dt>{label}</dt>
      <dd className={tone}>{value ?? "…"}</dd>
    </div>
  );
}

/** Seconds after which an offline member's protected instances start elsewhere. `lxd-node init` chooses the same. */
const HEALING_THRESHOLD = "30";

export function EnableClustering() {
  const { config = {}, environment } = useApi<Server>(urls.server.root).data ?? {};
  const before = config["cluster.https_address"] ?? "";
  const addresses = memberAddresses(
    [before, ...(environment?.addresses ?? [])].filter(Boolean),
    before || location.host,
  );
  const configure = (changed: Config) => call("PATCH", urls.server.root, { config: changed });
  const enable = async ({ text, flag }: Values) => {
    const isOther = text("address") !== (before || config["core.https_address"]);
    if (isOther) await configure({ "cluster.https_address": text("address") });
    try {
      await call("PUT", urls.server.cluster, { enabled: true, server_name: text("name") });
    } catch (error) {
      if (isOther) await configure({ "cluster.https_address": before }).catch(() => {});
      throw error;
    }
    if (flag("failover")) await configure({ "cluster.healing_threshold": HEALING_THRESHOLD });
  };
  return (
    <DialogAction
      label="Enable clustering"
      icon={Network}
      submit="Enable"
      kind="primary"
      title="Make this server the first member of a cluster"
      done="Enabled clustering. You can now add members"
      run={enable}
    >
      <p>Its instances keep running, and its pools, networks and logins become those of the cluster.</p>
      <Input label="Name of this member" name="name" defaultValue={environment?.server_name} required />
      <Input
        label="Address"
        name="address"
        help="The other members connect to this address, so it must not change"
        placeholder="192.0.2.1:8443"
        defaultValue={addresses[0]}
        list="member-addresses"
        required
      />
      <datalist id="member-addresses">
        {[...new Set(addresses)].map((address) => (
          <option key={address} value={address} />
        ))}
      </datalist>
      {!Number(config["cluster.healing_threshold"]) && (
        <Check label="Let protected instances fail over, once there are three members" name="failover" defaultChecked />
      )}
    </DialogAction>
  );
}

export function AddMember() {
  return (
    <DialogAction
      label="Add member"
      icon={Plus}
      submit="Create token"
      kind="primary"
      title="Add a cluster member"
      run={({ text }) => start("POST", urls.members.all, { server_name: text("name") })}
      result={(operation: Operation) => <JoinCommand operation={operation} />}
    >
      <p>
        The new server needs lxd-node installed, and no instances. The server gets the cluster's pools and networks.
      </p>
      <Input label="Name of the new member" name="name" required />
    </DialogAction>
  );
}

function JoinCommand({ operation }: { operation: Operation }) {
  const { serverName, fingerprint, addresses, secret, expiresAt } = operation.metadata!;
  const token = format.token({ server_name: serverName, fingerprint, addresses, secret, expires_at: expiresAt });
  const expiry = format.time(expiresAt as string | undefined);
  const hasJoined = useApi<Member[]>(urls.members.expanded).data?.some((member) => member.server_name === serverName);
  if (hasJoined) return <Notice kind="info">{String(serverName)} has joined the cluster.</Notice>;
  return (
    <>
      <Copyable label="Run this on the new server. It works once." text={`lxd-node cluster join ${token}`} />
      <p className="muted">
        Waiting for {String(serverName)} to join. You can close this dialog.
        {expiry && ` The token expires on ${expiry}.`}
      </p>
    </>
  );
}

export function RemoveMember({ member }: { member: Member }) {
  const name = member.server_name;
  const { environment } = useApi<Server>(urls.server.root).data ?? {};
  const navigate = useNavigate();
  const remove = async ({ flag }: Values) => {
    if (!flag("reviewed")) throw new Error("The consequences of the removal have not been loaded yet. Try again");
    await call("DELETE", query(urls.members.one(name), { force: flag("force") ? 1 : undefined }));
    if (location.pathname.startsWith("/ui/cluster/")) navigate("/cluster");
  };
  return (
    <DialogAction
      label="Remove"
      icon={Trash2}
      name={`Remove member ${name}`}
      kind="danger"
      title={`Remove member ${name}?`}
      done={`Removed ${name}`}
      run={remove}
    >
      <RemovalEffect member={member} isServing={environment?.server_name === name} />
    </DialogAction>
  );
}

function RemovalEffect({ member, isServing }: { member: Member; isServing: boolean }) {
  const name = member.server_name;
  const members = useApi<Member[]>(urls.members.expanded).data ?? [];
  const isOffline = useLive((live) => live.health)?.offline.includes(name) || member.status === "Offline";
  const other = members.find((member) => member.server_name !== name && member.status === "Online");
  return (
    <Load from={useApi<MemberRemoval>(urls.members.removal(name), USAGE_SECONDS)}>
      {({ obstacles, lost, trash }) => {
        const effects = [
          isOffline
            ? "The member cannot be reached, so it can only be removed by force. Do that only if the member is gone for good."
            : "The member becomes an empty standalone server.",
          ...(isOffline ? lost.map((item) => `The cluster forgets the ${item}.`) : []),
          isOffline &&
            "Every login ends, including yours. The cluster's certificate is replaced. If you supplied that certificate, you must replace it yourself.",
          trash > 0 &&
            `The member's part of the trash (${format.count(trash, "object")}) is lost, except in shared pools.`,
          remainingRedundancy(members.length),
          isServing &&
            `This member serves this page, which will stop working. Continue at ${other?.url ?? "another member"}.`,
        ].filter(Boolean);
        return (
          <>
            <input type="hidden" name="reviewed" />
            {!isOffline && obstacles.length > 0 && (
              <Notice kind="warn">
                {[
                  "The member cannot be removed yet. Move the following to other members, or delete them:",
                  ...obstacles.map((obstacle) => obstacle.replace(/^node still has the following /, "Its ")),
                ].join("\n")}
              </Notice>
            )}
            <ul className="effects">
              {effects.map((effect) => (
                <li key={String(effect)}>{effect}</li>
              ))}
            </ul>
            {isOffline && <Check label={`${name} is gone for good: remove it by force`} name="force" required />}
          </>
        );
      }}
    </Load>
  );
}

const ROLES: Record<string, string> = { leader: "Leader", voter: "Voter", spare: "No vote" };

export const roleOf = ({ role, roles }: Member) =>
  `${ROLES[role] ?? role}${roles.includes("witness") ? ", witness" : ""}`;

/** The button for a member's most likely action, and a menu with the other actions. An offline member has no button. */
export function MemberActions({ member }: { member: Member }) {
  const { isClustered, isAdmin } = useScope();
  const navigate = useNavigate();
  const name = member.server_name;
  const status = useMemberStatus()(member);
  const count = useApi<Member[]>(urls.members.expanded).data?.length ?? 0;
  if (!isClustered || !isAdmin) return null;
  const takesInstances = !member.roles.includes("witness");
  return (
    <>
      {takesInstances && <Maintenance member={member} status={status} />}
      <Menu name={`More actions for ${name}`}>
        <Trigger label="Edit settings" icon={Settings} onSelect={() => navigate(path`/cluster/${name}/settings`)} />
        {takesInstances && status === "Evacuated" && <Evacuate name={name} label="Evacuate again" />}
        {count > 1 && <RemoveMember member={member} />}
      </Menu>
    </>
  );
}

/** The age of a replica, counted on from the server's figure because this browser's clock may be wrong. */
export function ReplicaAge({ status, withStandby }: { status: FailoverStatus; withStandby?: boolean }) {
  const [elapsed, setElapsed] = useState(0);
  useEffect(() => {
    const since = performance.now();
    const timer = setInterval(() => setElapsed((performance.now() - since) / 1000), 1000);
    setElapsed(0);
    return () => clearInterval(timer);
  }, [status]);
  const age = status.replica_age === null ? "None yet" : `${format.duration(status.replica_age + elapsed)} old`;
  return withStandby ? `${age}, on ${status.standby}` : age;
}

/** When and why an instance last failed over, and what that cost. */
export function lastFailover({ last_failover: last }: FailoverStatus): ReactNode {
  if (!last) return null;
  const loss = last.lost_since ? `Any writes after ${format.time(last.lost_since)} are missing` : "No data was lost";
  return (
    <div className="last-failover">
      From {last.source}, <Ago time={last.at} />
      <small className="subtitle">
        Cause: {last.reason}. {loss}.
      </small>
    </div>
  );
}

function ForceFailover({ status }: { status: FailoverStatus }) {
  const { name, project, location } = status;
  const subject = status.stack ? `stack ${status.stack}` : name;
  return (
    <DialogAction
      label="Fail over"
      icon={ArrowRightLeft}
      name={`Fail over ${subject}`}
      title={`Fail over ${subject} now?`}
      done={`Failed over ${subject}`}
      run={({ text }) =>
        call("POST", query(urls.instances.failover(name), { project }), {
          accept_loss: text("loss") !== "" || status.copies.length > 0,
          copy: text("copy"),
        })
      }
    >
      <p>The instance starts on another member, as soon as it is certain to have stopped on {location}.</p>
      {status.group.length > 0 && (
        <p>The instance fails over together with {status.group.join(", ")}, so all of them stop.</p>
      )}
      {status.standby && (
        <p>
          Replica: <ReplicaAge status={status} withStandby />
        </p>
      )}
      {status.copies.length ? (
        <Select
          label="Copy to start"
          help={`No replica can be started. The copies that you do not choose are kept, and so is the data on ${location}.`}
          name="copy"
          options={status.copies.map((copy) => [
            copy.name,
            `${copy.type === "replica" ? "Old replica" : "Diverged data"}: ${describeCopy(copy)}`,
          ])}
        />
      ) : (
        <Select
          label={`If ${location} cannot send the newest data`}
          name="loss"
          options={[
            ["", "Do not fail over"],
            ["accept", "Fail over, and lose the writes that the replica lacks"],
          ]}
        />
      )}
    </DialogAction>
  );
}

function FailoverState({ status }: { status: FailoverStatus }) {
  return (
    <>
      <Badge>{status.status}</Badge>
      <small className="subtitle">{status.message}</small>
      {status.bound_addresses?.map((text) => (
        <small key={text} className="subtitle">
          A failover would lose {text}
        </small>
      ))}
    </>
  );
}

function Failover() {
  const { isAdmin } = useScope();
  /** The services of a stack fail over together, so the stack shows the service that is worst off. */
  const column = (title: string, render: (row: FailoverStatus) => ReactNode, minor = true) => ({
    title,
    render,
    minor,
    summary: (rows: FailoverStatus[]) => render(worstOf(rows)),
  });
  const menu = (row: FailoverStatus) =>
    isAdmin && (
      <Menu name={`Failover actions for ${row.stack || row.name}`}>
        <ForceFailover status={row} />
      </Menu>
    );
  return (
    <Section title="Failover">
      <Load from={useApi<FailoverStatus[]>(urls.server.failover, USAGE_SECONDS)}>
        {(statuses) => (
          <Table<FailoverStatus>
            label="protected instances"
            rows={statuses}
            nest={{ ...BY_STACK, actions: (rows) => menu(worstOf(rows)) }}
            id={(row) => `${row.project}/${row.name}`}
            empty={
              <Empty icon={ShieldOff} title="No instance is protected">
                To protect an instance, press Protect on its page or on the home page.
              </Empty>
            }
            columns={[
              {
                title: "Name",
                render: (row) => (
                  <Link to={query(path`/instances/${row.name}`, { project: row.project })}>{row.name}</Link>
                ),
                summary: (rows) => <StackName rows={rows} />,
              },
              column("Status", (row) => <FailoverState status={row} />, false),
              column("Member", (row) => row.location),
              column(
                "Replica",
                (row) =>
                  row.standby && (
                    <>
                      <span className="figure">
                        <ReplicaAge status={row} />
                      </span>
                      <small className="subtitle">On {row.standby}</small>
                    </>
                  ),
              ),
              column("Last failover", (row) => lastFailover(row) || <span className="muted">Never</span>),
            ]}
            actions={(row) => !row.stack && menu(row)}
          />
        )}
      </Load>
    </Section>
  );
}
