/** What the user may do, so that pages offer nothing else. The server resolves the roles, and enforces them. */

import type { Access, Named } from "./api/types";

/** The kinds of objects in a project, with the feature without which it uses those of the default project. */
const FEATURES = {
  instances: "",
  placement_groups: "",
  images: "images",
  image_aliases: "images",
  profiles: "profiles",
  networks: "networks",
  network_acls: "networks",
  storage_volumes: "storage.volumes",
};

export type Kind = keyof typeof FEATURES;
export type Rights = ReturnType<typeof rightsOf>;

export const isTrue = (value = "") => /^(true|1|yes|on)$/i.test(value);

/** Look up a name that a user chose, which may be "constructor". */
function own<T>(map: Record<string, T> | undefined, name: string): T | undefined {
  return map && Object.hasOwn(map, name) ? map[name] : undefined;
}

/** Return functions that test an entitlement, by default in the `selected` project. */
export function rightsOf(access: Access, projects: Named[], selected: string) {
  const has = (granted: string[] | undefined, entitlement: string) => access.admin || !!granted?.includes(entitlement);
  const onServer = (...entitlements: string[]) => entitlements.every((entitlement) => has(access.server, entitlement));
  const onProject = (entitlement: string, project = selected) => has(own(access.projects, project), entitlement);

  /** The name "*" stands for all instances of the project. */
  const onInstance = (entitlement: string, name: string, project = selected) => {
    const instances = own(access.instances, project);
    return has(own(instances, name) ?? own(instances, "*"), entitlement);
  };

  const isOn = (key: string, project: string) => isTrue(setting(key, project));
  const setting = (key: string, project: string) =>
    projects.find((listed) => listed.name === project)?.config[key] ?? "";
  const ownerOf = (kind: Kind, project = selected) =>
    !FEATURES[kind] || isOn(`features.${FEATURES[kind]}`, project) ? project : "default";

  const may = (verb: "view" | "create" | "edit" | "delete", kind: Kind, project = selected) => {
    const entitlement = `can_${verb}_${kind}`;
    if (!onProject(entitlement, project)) return false;
    if (verb === "view" && kind !== "network_acls") return true;
    const owner = ownerOf(kind, project);
    // All projects share the networks of the default one.
    return FEATURES[kind] === "networks" && owner === "default" ? access.admin : onProject(entitlement, owner);
  };

  const mayTarget =
    onServer("can_override_cluster_target_restriction") ||
    !isOn("restricted", selected) ||
    setting("restricted.cluster.target", selected) === "allow";
  const inherits = (kind: Kind) => ownerOf(kind) !== selected;
  const hasOwnNetworks = ownerOf("networks") !== "default";
  return { isAdmin: access.admin, onServer, onProject, onInstance, may, mayTarget, inherits, hasOwnNetworks };
}
