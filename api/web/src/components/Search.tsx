/** The search over pages, objects, settings and the titles of the manual. Its lists are read only while it is open. */

import { Search as SearchIcon } from "lucide-react";
import { type KeyboardEvent, useEffect, useId, useState } from "react";
import { useNavigate } from "react-router-dom";
import { path, query } from "../api/client";
import { useApi, useApis } from "../api/live";
import type { AuthIdentity, Certificate, Image, Instance, Member, Named, Network, Volume } from "../api/types";
import * as urls from "../api/urls";
import { useScope } from "../context";
import { PAGES, manualLink } from "../manual";
import { mayOpen, menuOf } from "../menu";
import { imageLabel } from "../pages/Images";
import { nameOf, referenceOf } from "../pages/roles";
import type { Kind } from "../rights";
import { type Hit, find } from "../search";
import { groupsOf } from "../settings";
import { groupBy, stackKeyOf, stackLink } from "../stacks";
import { Overlay } from "./actions";
import { useKeys } from "./keys";

const MAX_HITS = 10;
/** With more projects, the kinds that need a request for each are searched only in the selected one. */
const MAX_PROJECTS = 20;

export function Search() {
  const [isOpen, setOpen] = useState(false);
  useEffect(() => {
    const onKey = (event: globalThis.KeyboardEvent) => {
      // In a terminal, the key belongs to the guest.
      if (event.key !== "k" || !(event.ctrlKey || event.metaKey)) return;
      if ((event.target as Element).closest(".terminal-frame")) return;
      event.preventDefault();
      setOpen(true);
    };
    addEventListener("keydown", onKey);
    return () => removeEventListener("keydown", onKey);
  }, []);
  return (
    <>
      <button className="find" aria-haspopup="dialog" aria-keyshortcuts="Control+K" onClick={() => setOpen(true)}>
        <SearchIcon /> Search everything <kbd aria-hidden>Ctrl K</kbd>
      </button>
      {isOpen && (
        <Overlay label="Search everything" className="finder" onClose={() => setOpen(false)}>
          <Finder close={() => setOpen(false)} />
        </Overlay>
      )}
    </>
  );
}

interface Source {
  url: string;
  hits: (rows: never[]) => Hit[];
}

const details = (...parts: (string | undefined)[]) => parts.filter(Boolean).join(" · ");

/** Return the lists that the user may read, and whether they leave out some objects of other projects. */
function useSources(): [Source[], boolean] {
  const scope = useScope();
  const names = useApi<Named[]>(urls.projects.expanded).data?.map((project) => project.name) ?? [];
  const isPartial = names.length > MAX_PROJECTS;
  const source = <T,>(kind: string, url: string, hit: (row: T) => Omit<Hit, "kind"> | false): Source => ({
    url,
    hits: (rows: T[]) => rows.flatMap((row) => hit(row) || []).map((found) => ({ kind, ...found })),
  });
  const named = (section: string, project?: string) => (row: Named) => ({
    name: row.name,
    detail: details(project, row.description),
    to: query(`/${section}${path`/${row.name}`}`, { project }),
  });
  /** Objects that a project shares with the default one are listed once. */
  const projectsWith = (kind: Kind) => {
    const visible = (isPartial ? [scope.project] : names).filter((name) => scope.may("view", kind, name));
    const shared = visible.filter((name) => name === "default" || scope.rightsIn(name).inherits(kind));
    const chosen = shared.includes(scope.project) ? scope.project : shared[0];
    return visible.filter((name) => name === chosen || !shared.includes(name));
  };
  const perProject = <T,>(
    title: string,
    kind: Kind,
    url: string,
    hit: (project: string) => (row: T) => Omit<Hit, "kind"> | false,
  ) => projectsWith(kind).map((project) => source(title, query(url, { project }), hit(project)));
  const all = { "all-projects": "true", recursion: 1 };
  const ofServer = {
    cluster: source<Member>(
      "Member",
      urls.members.expanded,
      (row) =>
        scope.isClustered && {
          name: row.server_name,
          detail: row.url,
          to: path`/cluster/${row.server_name}`,
        },
    ),
    pools: source("Pool", scope.api(urls.pools.expanded), named("pools")),
    projects: source("Project", urls.projects.expanded, named("projects")),
    "backup-targets": source("Backup target", urls.backupTargets.expanded, named("backup-targets")),
    notifications: source("Channel", urls.notificationChannels.expanded, named("notifications")),
    groups: source("Group", urls.groups.expanded, named("groups")),
    identities: source<AuthIdentity>("Identity", urls.identities.expanded, (row) => ({
      name: nameOf(row),
      detail: row.type,
      to: `/identities/${referenceOf(row)}`,
    })),
    certificates: source<Certificate>("Certificate", urls.certificates.expanded, (row) => ({
      name: row.name,
      detail: row.fingerprint.slice(0, 12),
      to: path`/certificates/${row.fingerprint}`,
    })),
  };
  const sources = [
    {
      url: query(urls.instances.all, all),
      hits: (rows: Instance[]): Hit[] => [
        ...groupBy(rows, stackKeyOf).flatMap(([row]) =>
          row.stack ? [{ kind: "Stack", name: row.stack, detail: row.project, to: stackLink(row) }] : [],
        ),
        ...rows.map((row) => ({
          kind: "Instance",
          name: row.name,
          detail: details(row.project, scope.isClustered ? row.location : "", row.description),
          to: query(path`/instances/${row.name}`, { project: row.project }),
        })),
      ],
    },
    ...perProject<Volume>(
      "Volume",
      "storage_volumes",
      query(urls.volumes.all, { recursion: 1 }),
      (project) => (row) =>
        row.type === "custom" &&
        !row.name.includes("/") && {
          name: row.name,
          detail: details(project, row.pool, scope.isClustered ? row.location : "", row.description),
          to: query(path`/volumes/${row.pool}/${row.location || "none"}/${row.name}`, { project }),
        },
    ),
    ...perProject<Network>(
      "Network",
      "networks",
      urls.networks.expanded,
      (project) => (row) => row.managed && named("networks", project)(row),
    ),
    ...perProject<Image>("Image", "images", urls.images.expanded, (project) => (row) => ({
      name: imageLabel(row),
      detail: details(project, row.fingerprint.slice(0, 12), row.properties.description),
      to: query(path`/images/${row.fingerprint}`, { project }),
    })),
    ...perProject("Profile", "profiles", urls.profiles.expanded, (project) => named("profiles", project)),
    ...perProject("ACL", "network_acls", urls.acls.expanded, (project) => named("acls", project)),
    ...(scope.isClustered
      ? perProject("Placement group", "placement_groups", urls.placementGroups.expanded, (project) =>
          named("placement-groups", project),
        )
      : []),
    ...Object.entries(ofServer)
      .filter(([section]) => (section === "cluster" ? scope.onServer("can_view_resources") : mayOpen(scope, section)))
      .map(([, source]) => source),
  ];
  return [sources, isPartial];
}

function Finder({ close }: { close: () => void }) {
  const scope = useScope();
  const navigate = useNavigate();
  const id = useId();
  const [search, setSearch] = useState("");
  const [wanted, select] = useState(0);
  const [sources, isPartial] = useSources();
  const results = useApis<never[]>(sources.map((source) => source.url));
  const settings = groupsOf(useKeys("server"), [], "").flatMap((group) => group.settings);
  const all: Hit[] = [
    ...menuOf(scope, scope.isClustered)
      .flat()
      .map(({ title, section }) => ({ kind: "Page", name: title, to: scope.link(`/${section}`) })),
    ...sources.flatMap((source, index) => source.hits(results[index].data ?? [])),
    ...(scope.isAdmin ? settings : []).map(({ name, description }) => ({
      kind: "Setting",
      name,
      detail: description,
      to: scope.link(query("/settings", { search: name })),
    })),
    ...[...PAGES.keys()].map((name) => ({
      kind: "Manual",
      name: name.replaceAll("-", " "),
      to: scope.link(manualLink(name)),
    })),
  ];
  const found = find(all, search);
  const hits = found.slice(0, MAX_HITS);
  const selected = Math.min(wanted, hits.length - 1);
  const open = (hit: Hit) => {
    close();
    navigate(hit.to);
  };
  const onKeyDown = (event: KeyboardEvent) => {
    if (!hits.length || !["ArrowDown", "ArrowUp", "Enter"].includes(event.key)) return;
    event.preventDefault();
    if (event.key === "Enter") open(hits[selected]);
    else select((selected + (event.key === "ArrowUp" ? hits.length - 1 : 1)) % hits.length);
  };
  const notes = [
    results.some(({ data, error }) => !data && !error) ? "Searching…" : !hits.length && "Nothing found.",
    search && found.length > hits.length && `${found.length - hits.length} more. Add a word to narrow the search.`,
    results.some(({ error }) => error) && "Some lists could not be read.",
    isPartial && "In other projects, only instances are searched.",
  ];
  return (
    <>
      <input
        role="combobox"
        aria-label="Search everything"
        aria-expanded={hits.length > 0}
        aria-controls={id}
        aria-activedescendant={hits.length ? `${id}-${selected}` : undefined}
        placeholder="An instance, a volume, a page, a setting…"
        autoComplete="off"
        value={search}
        onChange={(event) => {
          setSearch(event.target.value);
          select(0);
        }}
        onKeyDown={onKeyDown}
      />
      <div id={id} role="listbox" aria-label="Results" hidden={!hits.length}>
        {hits.map((hit, index) => (
          <div
            key={index}
            id={`${id}-${index}`}
            role="option"
            aria-selected={index === selected}
            ref={(element) => void (index === selected && element?.scrollIntoView({ block: "nearest" }))}
            onPointerMove={() => select(index)}
            onClick={() => open(hit)}
          >
            <div>
              {hit.name}
              <small className="subtitle">{hit.detail}</small>
            </div>
            <span className="badge">{hit.kind}</span>
          </div>
        ))}
      </div>
      <small role="status">{notes.filter(Boolean).join(" ")}</small>
    </>
  );
}
