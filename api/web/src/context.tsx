/** What every page needs to know: the user, the server and the selected project. */

import { type ReactNode, createContext, useContext } from "react";
import { useLocation, useSearchParams } from "react-router-dom";
import { query } from "./api/client";
import { useApi } from "./api/live";
import type { Member, Named, Server } from "./api/types";
import * as urls from "./api/urls";
import { type Rights, rightsOf } from "./rights";

export interface Scope extends Rights {
  isClustered: boolean;
  project: string;
  rightsIn: (project: string) => Rights;
}

const NO_RIGHTS = rightsOf({ admin: false, server: [], projects: {}, instances: {} }, [], "default");

export const ScopeContext = createContext<Scope>({
  ...NO_RIGHTS,
  rightsIn: () => NO_RIGHTS,
  isClustered: false,
  project: "default",
});

/** Return the scope, and functions that add the project to a URL of the API and to a link. */
export function useScope() {
  const scope = useContext(ScopeContext);
  return {
    ...scope,
    api: (url: string, more: Record<string, string | number | undefined> = {}) =>
      query(url, { project: scope.project, ...more }),
    link: (url: string) =>
      url.replace(/^[^#]*/, (page) =>
        query(page, { project: scope.project === "default" ? undefined : scope.project }),
      ),
  };
}

/** Return the names in the page's path, after its section. The router's `useParams` would read "a%2Fb" as "a/b". */
export function useNames(): string[] {
  return useLocation().pathname.split("/").slice(2).map(decodeURIComponent);
}

/** A state that is kept in the page's URL, so that it can be linked to. */
export function useParameter(name: string): [string, (value: string) => void] {
  const [parameters, setParameters] = useSearchParams();
  const set = (value: string) => {
    const changed = new URLSearchParams(location.search);
    if (value) changed.set(name, value);
    else changed.delete(name);
    setParameters(changed, { replace: true });
  };
  return [parameters.get(name) ?? "", set];
}

/** Return the names of the members that can take instances, or none if the user cannot choose. */
export function useTargets(): string[] {
  const { isClustered, mayTarget } = useScope();
  const members = useApi<Member[]>(isClustered && mayTarget ? urls.members.expanded : null).data ?? [];
  return members
    .filter((member) => member.status === "Online" && !member.roles.includes("witness"))
    .map((member) => member.server_name);
}

/** Return the project's `trash.retention`, "" if its trash is off, or undefined if the user may not read the server's. */
export function useRetention(): string | undefined {
  const { isAdmin, project } = useScope();
  const own = useApi<Named[]>(urls.projects.expanded).data?.find((listed) => listed.name === project)?.config;
  const server = useApi<Server>(urls.server.root).data?.config;
  const value = own?.["trash.retention"] ?? server?.["trash.retention"] ?? (isAdmin ? "" : undefined);
  return value && (/[1-9]/.test(value) ? value : "");
}

/** Renders its children as if another project were selected. */
export function InProject({ project, children }: { project: string; children: ReactNode }) {
  const scope = useContext(ScopeContext);
  return <ScopeContext value={{ ...scope, ...scope.rightsIn(project), project }}>{children}</ScopeContext>;
}
