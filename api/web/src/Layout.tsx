/** The frame around all pages, and the table of their paths. */

import { CircleHelp, LogOut, Menu as MenuIcon, Monitor, Moon, SearchX, Sun, UserRound, X } from "lucide-react";
import { Component, type ReactNode, Suspense, lazy, useEffect, useState } from "react";
import { Link, Navigate, Route, Routes, useLocation, useNavigate } from "react-router-dom";
import { call, path, query } from "./api/client";
import { session } from "./api/session";
import { messageOf, refresh, useApi, useEventStream, useIsStale } from "./api/live";
import type { CurrentIdentity, Named, Server } from "./api/types";
import * as urls from "./api/urls";
import { Connection } from "./components/Connection";
import { Menu, Trigger } from "./components/Menu";
import { Search } from "./components/Search";
import { Action, Toasts } from "./components/actions";
import { Empty, Load, Page, Select } from "./components/basics";
import { closeShell, closeShells, useShells } from "./components/shells";
import { ScopeContext, useParameter, useScope } from "./context";
import { helpFor, manualLink } from "./manual";
import { entryOf, mayOpen, menuOf } from "./menu";
import { Account } from "./pages/Account";
import { Cluster } from "./pages/Cluster";
import { History } from "./pages/History";
import { Home } from "./pages/Home";
import { ImageDetail, Images } from "./pages/Images";
import { Instance } from "./pages/Instance";
import { Instances } from "./pages/Instances";
import { Launch } from "./pages/Launch";
import { MemberPage } from "./pages/Member";
import { Operations, OperationsDrawer } from "./pages/Operations";
import { Risks } from "./pages/Risks";
import { Settings } from "./pages/Settings";
import { Stack } from "./pages/Stack";
import { Trash } from "./pages/Trash";
import { AccessPage } from "./pages/access";
import { BackupTargetDetail, BackupTargets } from "./pages/backupTargets";
import { BackupFiles, Backups } from "./pages/backups";
import { CertificateDetail, Certificates } from "./pages/certificates";
import {
  PlacementGroupDetail,
  PlacementGroups,
  ProfileDetail,
  Profiles,
  ProjectDetail,
  Projects,
} from "./pages/configuration";
import { GroupDetail } from "./pages/groups";
import { IdentityDetail } from "./pages/identities";
import { FORWARD, ListenerDetail, LOAD_BALANCER } from "./pages/listeners";
import { AclDetail, Acls, Addresses, NetworkDetail, Networks } from "./pages/networks";
import { NotificationChannelDetail, NotificationChannels } from "./pages/notifications";
import { nameOf } from "./pages/roles";
import { PoolDetail, Pools, VolumeDetail, Volumes } from "./pages/storage";
import { rightsOf } from "./rights";

const Manual = lazy(() => import("./pages/Manual"));

const ROUTES: Record<string, ReactNode> = {
  home: <Home />,
  cluster: <Cluster />,
  "cluster/:name/*": <MemberPage />,
  risks: <Risks />,
  instances: <Instances />,
  "instances/:name/*": <Instance />,
  "stacks/:name/*": <Stack />,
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
  account: <Account />,
  "access/*": <AccessPage />,
  "identities/:method/:id": <IdentityDetail />,
  "groups/:name": <GroupDetail />,
  certificates: <Certificates />,
  "certificates/:name/*": <CertificateDetail />,
  trash: <Trash />,
  "backups/*": <Backups />,
  "backups/files/:id": <BackupFiles />,
  "backup-targets": <BackupTargets />,
  "backup-targets/:name": <BackupTargetDetail />,
  operations: <Operations />,
  history: <History />,
  notifications: <NotificationChannels />,
  "notifications/:name/*": <NotificationChannelDetail />,
  "settings/*": <Settings />,
  "manual/*": (
    <Suspense>
      <Manual />
    </Suspense>
  ),
  "*": (
    <Page title="Not found">
      <Empty title="There is no such page" icon={SearchX}>
        <p>
          Check the address, or <Link to="/">go to the start page</Link>.
        </p>
      </Empty>
    </Page>
  ),
};
/** The first of these that the user may open is the start page. */
const HOMES = ["home", "cluster", "access", "projects"];
const FORBIDDEN = (
  <Page title="Not allowed">
    <Empty title="Your roles do not include this page">Choose another project, or ask an administrator.</Empty>
  </Page>
);
const THEME = "lxd-node.theme";

export function applyTheme(theme = localStorage.getItem(THEME) ?? ""): void {
  localStorage.setItem(THEME, theme);
  document.documentElement.dataset.theme = theme;
}

export function Layout({ server }: { server: Server }) {
  const identity = useApi<CurrentIdentity>(urls.identities.current);
  const projects = useApi<Named[]>(urls.projects.expanded);
  return (
    <Load from={projects.data ? identity : { ...projects, data: undefined }}>
      {(user) => <Frame server={server} user={user} projects={projects.data!} />}
    </Load>
  );
}

function Frame({ server, user, projects }: { server: Server; user: CurrentIdentity; projects: Named[] }) {
  useEventStream(user.access);
  useEffect(() => closeShells, []);
  const [chosen] = useParameter("project");
  const { pathname, search } = useLocation();
  useEffect(() => void scrollTo(0, 0), [pathname]);
  const names = projects.map((project) => project.name);
  const project = chosen || (names.includes("default") ? "default" : (names[0] ?? "default"));
  const isClustered = server.environment?.server_clustered ?? false;
  const rightsIn = (name: string) => rightsOf(user.access, projects, name);
  const rights = rightsIn(project);
  const isStale = useIsStale();
  const member = server.environment?.server_name ?? "";
  const home = HOMES.find((path) => mayOpen(rights, path));
  const refusal = home || names.length ? FORBIDDEN : <NoAccess user={user} />;
  return (
    <ScopeContext value={{ ...rights, rightsIn, isClustered, project }}>
      <a className="skip" href="#main">
        Skip to content
      </a>
      <div className="layout">
        <Sidebar projects={names} member={member} />
        <TopBar user={user} />
        {/* The address changes before the page does. Browser tests wait for data-path. */}
        <main id="main" tabIndex={-1} data-path={pathname} className={isStale ? "stale" : undefined}>
          <div className="connection">
            <Connection member={member} />
          </div>
          <Boundary key={project} resetOn={pathname}>
            <Routes>
              <Route index element={home ? <Navigate to={{ pathname: `/${home}`, search }} replace /> : refusal} />
              {Object.entries(ROUTES).map(([path, element]) => (
                <Route key={path} path={path} element={mayOpen(rights, path) ? element : refusal} />
              ))}
            </Routes>
          </Boundary>
        </main>
      </div>
      <Toasts />
    </ScopeContext>
  );
}

function NoAccess({ user }: { user: CurrentIdentity }) {
  return (
    <Page title="No access">
      <Empty title={`You are logged in as ${nameOf(user)}, but have no role`}>
        <div className="stack">
          <p>
            Ask an administrator to grant one to <code>{`${user.authentication_method}/${user.id.slice(0, 12)}`}</code>.
          </p>
          <div>
            <button onClick={() => refresh("/")}>Check again</button>
          </div>
        </div>
      </Empty>
    </Page>
  );
}

function Sidebar({ projects, member }: { projects: string[]; member: string }) {
  const scope = useScope();
  const { link, project, isClustered } = scope;
  const { pathname } = useLocation();
  const navigate = useNavigate();
  const [isOpen, setOpen] = useState(false);
  useEffect(() => setOpen(false), [pathname]);
  const section = pathname.split("/")[1];
  return (
    <aside className={isOpen ? "open" : ""}>
      <div className="brand">
        <Link to={link("/")}>
          <img src="/ui/icon.svg" alt="" /> lxd-node
        </Link>
        <button aria-expanded={isOpen} onClick={() => setOpen(!isOpen)}>
          <MenuIcon /> Menu
        </button>
      </div>
      <div className="menu">
        {projects.length > 0 && (
          <Select
            label="Project"
            options={[...new Set([...projects, project])]}
            value={project}
            onChange={(event) =>
              navigate(
                query(section in ROUTES || `${section}/*` in ROUTES ? `/${section}` : "/", {
                  project: event.target.value,
                }),
              )
            }
          />
        )}
        <nav aria-label="Main">
          {menuOf(scope, isClustered).map((group) => {
            const current = group.find((entry) => entry.section === entryOf(section));
            return (current ? group : group.slice(0, 1)).map((entry, index) => (
              <Link
                key={entry.section}
                to={link(`/${entry.section}`)}
                className={index ? "child" : undefined}
                aria-current={entry === current ? "page" : undefined}
              >
                {index === 0 && <entry.icon />}
                {entry.title}
              </Link>
            ));
          })}
        </nav>
        <OpenShells />
        <small className="served-by">Served by {member}</small>
      </div>
    </aside>
  );
}

function TopBar({ user }: { user: CurrentIdentity }) {
  const { link } = useScope();
  const section = useLocation().pathname.split("/")[1];
  return (
    <header className="top-bar">
      <Search />
      <OperationsDrawer />
      <Link className="button quiet" to={link(manualLink(helpFor(entryOf(section))))}>
        <CircleHelp />
        <span className="wide">Help</span>
      </Link>
      <UserMenu user={user} />
    </header>
  );
}

function UserMenu({ user }: { user: CurrentIdentity }) {
  const { link } = useScope();
  const navigate = useNavigate();
  const logOut = async () => {
    // Without quorum the login cannot be revoked, but this browser still forgets it.
    await call("DELETE", urls.logins.current).catch(() => undefined);
    session.clear();
    location.assign("/ui/");
  };
  const face = (
    <>
      <UserRound />
      <span className="wide">{nameOf(user)}</span>
    </>
  );
  return (
    <Menu name={`User menu of ${nameOf(user)}`} face={face}>
      <Trigger label="Account" icon={UserRound} onSelect={() => navigate(link("/account"))} />
      <Trigger label="Light theme" icon={Sun} onSelect={() => applyTheme("light")} />
      <Trigger label="Dark theme" icon={Moon} onSelect={() => applyTheme("dark")} />
      <Trigger label="System theme" icon={Monitor} onSelect={() => applyTheme("")} />
      {session.get() && <Action label="Log out" icon={LogOut} run={logOut} />}
    </Menu>
  );
}

/** The terminals that stay connected while other pages are shown. */
function OpenShells() {
  const shells = useShells();
  if (!shells.length) return null;
  return (
    <nav aria-label="Terminals" className="shells">
      <small>Terminals</small>
      {shells.map((shell) => {
        const { name, project } = shell;
        const title = project === "default" ? name : `${project}/${name}`;
        return (
          <div key={title}>
            <Link to={query(path`/instances/${name}/terminal`, { project })} aria-label={`Terminal of ${title}`}>
              {title}
            </Link>
            <button aria-label={`Close the terminal of ${title}`} onClick={() => closeShell(shell)}>
              <X />
            </button>
          </div>
        );
      })}
    </nav>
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
