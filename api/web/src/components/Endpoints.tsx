/** Where outside clients reach an instance. */

import { ExternalLink } from "lucide-react";
import type { Instance, InstanceState } from "../api/types";
import { useScope } from "../context";
import { urlOf } from "../endpoints";
import { addressesOf, endpointsOf } from "../usage";

interface Props {
  instance: Pick<Instance, "endpoints">;
  state?: InstanceState;
  limit?: number;
  /** Leaves out whether each address survives a failover. */
  brief?: boolean;
}

/** List an instance's endpoints, as links where a browser can use them. Without any, show its internal addresses. */
export function Endpoints({ instance, state, limit, brief }: Props) {
  const { isClustered } = useScope();
  const endpoints = endpointsOf(instance, state);
  const internal = addressesOf(state).slice(0, limit);
  if (!endpoints.length)
    return internal.length > 0 && <small className="subtitle">Only internal: {internal.join(", ")}</small>;
  const more = endpoints.length - (limit ?? endpoints.length);
  return (
    <>
      {endpoints.slice(0, limit).map((endpoint) => {
        const { text, type, survives_failover } = endpoint;
        const url = urlOf(endpoint, location.hostname);
        return (
          <div key={text}>
            {url ? (
              <a href={url} target="_blank" rel="noreferrer" className="endpoint">
                {text} <ExternalLink />
              </a>
            ) : (
              <span className="endpoint">{text}</span>
            )}
            {type === "local" && <small className="subtitle">Only from its own host</small>}
            {type !== "local" && isClustered && !brief && (
              <small className="subtitle">
                {survives_failover ? "Survives a failover" : "Lost if its member fails"}
              </small>
            )}
          </div>
        );
      })}
      {more > 0 && <small className="subtitle">and {more} more</small>}
    </>
  );
}
