/** The warning that the data on the page may be out of date, with links to the other members. */

import { Unplug } from "lucide-react";
import { useApi, useLive } from "../api/live";
import type { Member } from "../api/types";
import * as urls from "../api/urls";
import { useScope } from "../context";
import * as format from "../format";
import { Notice, useNow } from "./basics";

/** `member` is the name of the server that serves this page. */
export function Connection({ member }: { member: string }) {
  const { isClustered } = useScope();
  const lostAt = useLive((live) => live.lostAt);
  const health = useLive((live) => live.health);
  // The list cannot be read any more when it is needed.
  const members = useApi<Member[]>(isClustered ? urls.members.expanded : null).data ?? [];
  const others = members.filter((other) => other.server_name !== member);
  if (lostAt !== undefined) {
    return (
      <Notice kind="bad" icon={Unplug}>
        <strong>Not connected to {member}.</strong> The data on this page is out of date: <Age since={lostAt} />.
        Reconnecting… <OtherMembers members={others} />
      </Notice>
    );
  }
  if (!health || health.has_quorum) return null;
  return (
    <Notice kind="bad" icon={Unplug}>
      <strong>The cluster has no quorum.</strong> The data on this page may be out of date, and the configuration cannot
      be changed.{" "}
      {health.missing.length ? `${member} cannot reach ${health.missing.join(", ")}.` : "A leader is being elected."}{" "}
      <OtherMembers members={others} />
    </Notice>
  );
}

function Age({ since }: { since: number }) {
  const now = useNow(1);
  // Screen readers would otherwise repeat the warning every second.
  return <span aria-live="off">{`it is ${format.duration((now - since) / 1000)} old`}</span>;
}

function OtherMembers({ members }: { members: Member[] }) {
  if (!members.length) return null;
  return (
    <span className="row">
      Log in on another member:
      {members.map(({ server_name, url }) => (
        <a key={server_name} href={url + location.pathname + location.search}>
          {server_name}
        </a>
      ))}
    </span>
  );
}
