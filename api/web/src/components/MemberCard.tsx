/** A cluster member's state and meters. */

import { Server, Unplug } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router-dom";
import { path } from "../api/client";
import { useApi, useLive } from "../api/live";
import type { Member, MemberState } from "../api/types";
import * as urls from "../api/urls";
import { useScope } from "../context";
import * as format from "../format";
import { Badge, Meter } from "./basics";
import "./member.css";

/** Seconds between readings of the load and of the replicas, whose changes cause no events. */
export const USAGE_SECONDS = 10;

/** Return a function that gives a member's status. The event stream knows of a failure before a new list arrives. */
export function useMemberStatus(): (member: Member) => string {
  const offline = useLive((live) => live.health?.offline);
  return (member) => (offline?.includes(member.server_name) ? "Offline" : member.status);
}

interface Props {
  member: Member;
  /** A line below the name. */
  subtitle?: ReactNode;
  /** Shown at the bottom, such as buttons. */
  children?: ReactNode;
}

export function MemberCard({ member, subtitle, children }: Props) {
  const { isClustered } = useScope();
  const name = member.server_name;
  const status = useMemberStatus()(member);
  return (
    <article className="card stack member" aria-label={name}>
      <div className="member-header">
        <Server />
        <div>
          <h3>{isClustered ? <Link to={path`/cluster/${name}`}>{name}</Link> : "This server"}</h3>
          {subtitle && <small className="subtitle">{subtitle}</small>}
        </div>
        <Badge>{status}</Badge>
      </div>
      <MemberMeters member={member} />
      {children && <div className="row">{children}</div>}
    </article>
  );
}

/** The current load of a member. An unresponsive member shows no meters, because stale values would look healthy. */
export function MemberMeters({ member }: { member: Member }) {
  const isOnline = useMemberStatus()(member) !== "Offline";
  const { data, error } = useApi<MemberState>(isOnline ? urls.members.state(member.server_name) : null, USAGE_SECONDS);
  if (!isOnline || error) {
    return (
      <p className="muted no-meters">
        <Unplug />
        {isOnline ? `The usage could not be read: ${error!.message}` : `${member.server_name} does not respond.`}
      </p>
    );
  }
  if (!data) return <p className="muted no-meters">Loading…</p>;
  const { sysinfo, storage_pools } = data;
  const [load] = sysinfo.load_averages;
  const share = (used: number, total: number) => ({
    fraction: used / total,
    text: `${format.bytes(used)} of ${format.bytes(total)}`,
  });
  return (
    <>
      <Meter
        label="CPU load"
        fraction={load / sysinfo.logical_cpus}
        text={`${load.toFixed(2)} on ${format.count(sysinfo.logical_cpus, "CPU")}`}
      />
      <Meter label="Memory" {...share(sysinfo.total_ram - sysinfo.available_ram, sysinfo.total_ram)} />
      {Object.entries(storage_pools).map(([pool, { space }]) => (
        <Meter key={pool} label={`Pool ${pool}`} {...share(space.used ?? 0, space.total)} />
      ))}
    </>
  );
}
