/** What a URL of the API stands for. */

import { shorten } from "./format";

const KINDS = new Map(
  Object.entries({
    instances: "Instance",
    profiles: "Profile",
    images: "Image",
    networks: "Network",
    "network-acls": "ACL",
    "placement-groups": "Placement group",
    forwards: "Forward",
    "load-balancers": "Load balancer",
    snapshots: "Snapshot",
    "storage-pools": "Pool",
    custom: "Volume",
    trash: "Deleted object",
  }),
);
const HAS_PAGE = /^\/(instances|profiles|images|acls|placement-groups|networks(\/[^/]+\/[\w-]+)?)\/[^/?]+(\?.*)?$/;

/** Return the kind and the name of the object at `url`. Its `project` and its `page` are "" if it has none. */
export function objectAt(url: string) {
  const [route, search] = url.split("?");
  const [collection, name] = route.split("/").slice(-2).map(decodeURIComponent);
  // The server has encoded the name already.
  const page = url.replace("/1.0", "").replace(/^\/network-acls/, "/acls");
  return {
    kind: KINDS.get(collection) ?? collection,
    name: shorten(name),
    project: new URLSearchParams(search).get("project") ?? "",
    page: HAS_PAGE.test(page) ? page : "",
  };
}
