/** The frame around all pages, and the table of their paths. */

import { Component, type ReactNode, useEffect, useState } from "react";
import { Link, NavLink, Navigate, Route, Routes, useLocation, useNavigate } from "react-router-dom";
import { call, query, session } from "./api/client";
import { messageOf, useApi, useEventStream, useLive, useOperations } from "./api/live";
import type { Identity, Named, Server } from "./api/types";
import * as urls from "./api/urls";
import { Action, Toasts } from "./components/actions";
import { Empty, Load, Notice, Page, Select } from "./components/basics";
import { ScopeContext, useParameter, useScope } from "./context";
import * as format from "./format";
import { Cluster, MemberSettings } from "./pages/Cluster";
import { History } from "./pages/History";
import { ImageDetail, Images } from "./pages/Images";
import { Instance } from "./pages/Instance";
import { Instances, Launch } from "./pages/Instances";
import { Operations, isRunning } from "./pages/Operations";
import { Trash } from "./pages/Trash";
import { CertificateDetail, Certificates } from "./pages/access";
import { BackupTargetDetail, BackupTargets } from "./pages/backupTargets";
import { Backups } from "./pages/backups";
import {
  PlacementGroupDetail,
  PlacementGroups,
  ProfileDetail,
  Profiles,
  ProjectDetail,
  Projects,
  Settings,
} from "./pages/configuration";
import { FORWARD, ListenerDetail, LOAD_BALANCER } from "./pages/listeners";
import { AclDetail, Acls, Addresses, NetworkDetail, Networks } from "./pages/networks";
import { NotificationChannelDetail, NotificationChannels } from "./pages/notifications";
import { PoolDetail, Pools, VolumeDetail, Volumes } from "./pages/storage";

const ROUTES: Record<string, ReactNode> = {
  cluster: <Cluster />,
  "cluster/:name": <MemberSettings />,
  instances: <Instances />,
  "instances/:name/*": <Instance />,
  launch: <Launch />,
  images: <Images />,
  "images/:name/*": <ImageDetail />,
  profiles: <Profiles />,
  "profiles/:name/*": <ProfileDetail />,
  networks: <Networks />,
  "networks/:name/*": <NetworkDetail />,
  "networks/:name/forwards/:address": <ListenerDetail kind={FORWARD} />,
  "networks/:name/load-balancers/:address": <ListenerDetail kind={LOAD_BALANCER} />,
  acls: <Acls />,
  "acls/:name/*": <AclDetail />,
  addresses: <Addresses />,
  "placement-groups": <PlacementGroups />,
  "placement-groups/:name/*": <PlacementGroupDetail />,
  pools: <Pools />,
  "pools/:name/*": <PoolDetail />,
  volumes: <Volumes />,
  "volumes/:pool/:member/:name/*": <VolumeDetail />,
  projects: <Projects />,
  "projects/:name/*": <ProjectDetail />,
  certificates: <Certificates />,
  "certificates/:name/*": <CertificateDetail />,
  trash: <Trash />,
  "backups/*": <Backups />,
  "backup-targets": <BackupTargets />,
  "backup-targets/:name": <BackupTargetDetail />,
  operations: <Operations />,
  history: <History />,
  notifications: <NotificationChannels />,
  "notifications/:name/*": <NotificationChannelDetail />,
  settings: <Settings />,
  "*": (
    <Page title="Not found">
      <Empty title="There is no such page" />
    </Page>
  ),
};
const OF_PROJECT = [
  "Instances",
  "Images",
  "Profiles",
  "Volumes",
  "Networks",
  "ACLs",
  "Addresses",
  "Placement groups",
  "Trash",
  "Backups",
  "Operations",
];
const OF_SERVER = [
  "Cluster",
  "Pools",
  "Backup targets",
  "Projects",
  "Certificates",
  "Notifications",
  "History",
  "Settings",
];
const FOR_ADMINS = ["Cluster", "Backup targets", "Certificates", "Notifications", "History", "Settings"];
const sectionOf = (title: string) => title.toLowerCase().replace(" ", "-");
const isForAdmins = (path: string) => FOR_ADMINS.some((title) => path.startsWith(sectionOf(title)));
const FORBIDDEN = (
  <Page title="Not allowed">
    <Empty title="This page is for administrators">Your login is restricted to some projects.</Empty>
  </Page>
);
const THEME = "lxd-node.theme";

export function applyTheme(theme = localStorage.getItem(THEME) ?? ""): void {
  localStorage.setItem(THEME, theme);
  document.documentElement.dataset.theme = theme;
}

export function Layout({ server }: { server: Server }) {
  useEventStream();
  const identity = useApi<Identity>(urls.server.identity);
  const projects = useApi<Named[]>(urls.projects.expanded);
  const [chosen] = useParameter("project");
  const { pathname, search } = useLocation();
  useEffect(() => void scrollTo(0, 0), [pathname]);
  const names = projects.data?.map((project) => project.name) ?? [];
  const project = chosen || (names.includes("default") ? "default" : (names[0] ?? "default"));
  const isClustered = server.environment?.server_clustered ?? false;
  return (
    <Load from={projects.data ? identity : { ...projects, data: undefined }}>
      {({ admin, author }) => (
        <ScopeContext value={{ isAdmin: admin, isClustered, project }}>
          <a className="skip" href="#main">
            Skip to content
          </a>
          <div className="layout">
            <Sidebar projects={names} author={author} member={server.environment?.server_name ?? ""} />
            {/* The address changes before the page does. Browser tests wait for data-path. */}
            <main id="main" tabIndex={-1} data-path={pathname}>
              <Connection />
              <Boundary key={project} resetOn={pathname}>
                <Routes>
                  <Route
                    index
                    element={<Navigate to={{ pathname: admin ? "/cluster" : "/instances", search }} replace />}
                  />
                  {Object.entries(ROUTES).map(([path, element]) => (
                    <Route key={path} path={path} element={admin || !isForAdmins(path) ? element : FORBIDDEN} />
                  ))}
                </Routes>
              </Boundary>
            </main>
          </div>
          <Toasts />
        </ScopeContext>
      )}
    </Load>
  );
}

function Sidebar({ projects, author, member }: { projects: string[]; author: string; member: string }) {
  const { link, project, isAdmin, isClustered } = useScope();
  const { pathname } = useLocation();
  const navigate = useNavigate();
  const running = useOperations(project).filter((one) => isRunning(one) && one.class === "task").length;
  const [isOpen, setOpen] = useState(false);
  useEffect(() => setOpen(false), [pathname]);
  const section = pathname.split("/")[1];
  const links = (titles: string[]) =>
    titles
      .filter((title) => isAdmin || !FOR_ADMINS.includes(title))
      .filter((title) => isClustered || title !== "Placement groups")
      .map((title) => (
        <NavLink key={title} to={link(`/${sectionOf(title)}`)}>
          {title === "Cluster" && !isClustered ? "Server" : title}
          {title === "Operations" && running > 0 && <span className="badge">{running}</span>}
        </NavLink>
      ));
  const logOut = async () => {
    // Without quorum the login cannot be revoked, but this browser still forgets it.
    await call("DELETE", urls.logins.current).catch(() => undefined);
    session.clear();
    location.assign("/ui/");
  };
  return (
    <aside className={isOpen ? "open" : ""}>
      <div className="brand">
        <Link to={link("/")}>
          <img src="/ui/icon.svg" alt="" /> lxd-node
        </Link>
        <button aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
          Menu
        </button>
      </div>
      <div className="menu">
        <Select
          label="Project"
          options={projects}
          value={project}
          onChange={(event) => navigate(query(`/${section}`, { project: event.target.value }))}
        />
        <nav aria-label="Project">{links(OF_PROJECT)}</nav>
        <nav aria-label="Server">{links(OF_SERVER)}</nav>
        <div className="stack account">
          <Select
            label="Theme"
            defaultValue={localStorage.getItem(THEME) ?? ""}
            onChange={(event) => applyTheme(event.target.value)}
            options={[
              ["", "System"],
              ["light", "Light"],
              ["dark", "Dark"],
            ]}
          />
          <small className="muted">
            {format.shorten(author)} on {member}
          </small>
          {session.get() && <Action label="Log out" run={logOut} />}
        </div>
      </div>
    </aside>
  );
}

/** Says so when the data on the page may be out of date. */
function Connection() {
  const isConnected = useLive((live) => live.isConnected);
  const health = useLive((live) => live.health);
  if (!isConnected) {
    return (
      <Notice kind="warn">
        <strong>Not connected.</strong> The data shown may be stale. Reconnecting…
      </Notice>
    );
  }
  if (!health || health.has_quorum) return null;
  return (
    <Notice kind="bad">
      <strong>The cluster has no quorum.</strong> The data shown may be stale, and the configuration cannot be changed.{" "}
      {health.missing.length ? `Missing members: ${health.missing.join(", ")}.` : "A leader is being elected."}
    </Notice>
  );
}

/** Keeps an error in one page, such as an invalid name in its path, from blanking the whole UI. */
class Boundary extends Component<{ resetOn: string; children: ReactNode }, { error?: unknown }> {
  state: { error?: unknown } = {};

  static getDerivedStateFromError(error: unknown) {
    return { error };
  }

  componentDidUpdate({ resetOn }: { resetOn: string }) {
    if (this.state.error && resetOn !== this.props.resetOn) this.setState({ error: undefined });
  }

  render() {
    return this.state.error ? (
      <Empty title="This page cannot be shown">{messageOf(this.state.error)}</Empty>
    ) : (
      this.props.children
    );
  }
}
