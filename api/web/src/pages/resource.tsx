/** The list page and the detail page that most kinds of objects share. */

import { Link2Off, type LucideIcon, Plus } from "lucide-react";
import { type ComponentProps, type ReactNode, useState } from "react";
import { Link, Route, Routes, useNavigate } from "react-router-dom";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { Config, Named } from "../api/types";
import { Editor } from "../components/Editor";
import { Menu } from "../components/Menu";
import { type Column, Table } from "../components/Table";
import { Delete, DialogAction, type Values } from "../components/actions";
import { Empty, Input, Load, Page, Tabs } from "../components/basics";
import { KeysForm } from "../components/keys";
import { useScope } from "../context";
import { count } from "../format";
import { objectAt } from "../objects";
import type { Kind } from "../rights";
import { HistoryList } from "./History";
import "./resource.css";

interface ListProps<T> {
  title: string;
  /** Shown while the list is empty. */
  icon: LucideIcon;
  /** The title within a sentence. */
  plural?: string;
  url: string;
  /** Seconds between readings, if the rows change without an event. */
  sample?: number;
  name: (row: T) => string;
  /** The link to a row's detail page. */
  to: (row: T) => string;
  columns: Column<T>[];
  filter?: (row: T) => boolean;
  actions?: ReactNode;
  rowActions?: (row: T) => ReactNode;
  /** What these objects are for. */
  purpose: string;
  children?: ReactNode;
}

const descriptionOf = (row: { description?: string }) => row.description ?? "";

export function ListPage<T extends object>({
  title,
  icon,
  plural = title.toLowerCase(),
  url,
  sample,
  name,
  to,
  columns,
  filter = () => true,
  actions,
  rowActions,
  purpose,
  children,
}: ListProps<T>) {
  const { api, link } = useScope();
  return (
    <Page title={title} subtitle={purpose} actions={actions}>
      <Load from={useApi<T[]>(api(url, { recursion: 1 }), sample)}>
        {(rows) => (
          <Table
            label={plural}
            rows={rows.filter(filter)}
            id={to}
            searchable
            keywords={descriptionOf}
            actions={rowActions}
            empty={<Empty icon={icon} title={`No ${plural} yet`} />}
            columns={[
              {
                title: "Name",
                text: name,
                render: (row) => (
                  <>
                    <Link to={link(to(row))}>{name(row)}</Link>
                    <small className="subtitle">{descriptionOf(row)}</small>
                  </>
                ),
              },
              ...columns,
            ]}
          />
        )}
      </Load>
      {children}
    </Page>
  );
}

export const USED_BY: Column<Named> = {
  title: "Used by",
  number: (row) => row.used_by?.length ?? 0,
  render: ({ used_by }) => (used_by?.length ? count(used_by.length, "object") : <span className="muted">Nothing</span>),
};

interface CreateProps {
  noun: string;
  /** The entity of the configuration keys, if the user can add any. */
  entity?: string;
  /** Sends the request. `body` has the name, the description and the configuration. */
  run: (body: object, values: Values) => Promise<unknown>;
  children?: ReactNode;
}

export function Create({ noun, entity, run, children }: CreateProps) {
  const [config, setConfig] = useState<Config>({});
  const create = async (values: Values) => {
    await run({ name: values.text("name"), description: values.text("description"), config }, values);
    setConfig({});
  };
  return (
    <DialogAction
      label={`Create ${noun}`}
      icon={Plus}
      submit="Create"
      kind="primary"
      title={`Create a ${noun}`}
      done={`Created the ${noun}`}
      run={create}
    >
      <Input label="Name" name="name" required />
      <Input label="Description" name="description" />
      {children}
      {entity && <KeysForm entity={entity} config={config} onChange={setConfig} />}
    </DialogAction>
  );
}

interface DetailProps extends Omit<ComponentProps<typeof Editor>, "url"> {
  noun: string;
  name: string;
  parent: [label: string, url: string];
  /** This page's own path, without a tab. */
  base: string;
  /** The object's URL, with its project. */
  url: string;
  /** The URL that the editor uses, if it is another one. */
  editUrl?: string;
  /** The kind of a project's object, which decides who may change and delete it. Without one, administrators may. */
  kind?: Kind;
  mayDelete?: boolean;
  /** What a deletion destroys. */
  consequence?: string;
  badge?: ReactNode;
  subtitle?: ReactNode;
  actions?: ReactNode;
  /** The less likely actions. Delete joins them in a menu. */
  menu?: ReactNode;
  above?: ReactNode;
  below?: ReactNode;
  /** Further tabs. */
  sections?: { label: string; path: string; element: ReactNode }[];
}

export function DetailPage({
  noun,
  name,
  parent,
  base,
  url,
  editUrl = url,
  kind,
  mayDelete,
  consequence,
  badge,
  subtitle,
  actions,
  menu,
  above,
  below,
  sections = [],
  ...editor
}: DetailProps) {
  const { link, isAdmin, may } = useScope();
  const allows = (verb: "edit" | "delete") => (kind ? may(verb, kind) : isAdmin);
  const navigate = useNavigate();
  const remove = async () => {
    await call("DELETE", url);
    navigate(link(parent[1]));
  };
  const tabs: [string, string][] = [
    ["Settings", ""],
    ...sections.map(({ label, path }): [string, string] => [label, `/${path}`]),
    ["Used by", "/used-by"],
    ["History", "/history"],
  ];
  const loaded = useApi<Partial<Named>>(url);
  const isShown = ([, suffix]: string[]) =>
    suffix === "/history" ? isAdmin : !suffix || loaded.data?.used_by !== undefined;
  const deletion = loaded.data && (mayDelete ?? allows("delete")) && (
    <Delete noun={noun} name={name} run={remove} usesTrash={noun === "volume"}>
      {consequence}
    </Delete>
  );
  return (
    <Page
      title={name}
      parent={parent}
      badge={badge}
      subtitle={subtitle}
      actions={
        <>
          {actions}
          {menu ? (
            <Menu>
              {menu}
              {deletion}
            </Menu>
          ) : (
            deletion
          )}
        </>
      }
    >
      <Load from={loaded}>
        {(object) => (
          <>
            <Tabs base={base} tabs={tabs.filter(isShown)} />
            <Routes>
              <Route
                index
                element={
                  <div className="stack">
                    {above}
                    <Editor url={editUrl} readOnly={!allows("edit")} {...editor} />
                    {below}
                  </div>
                }
              />
              {sections.map(({ path, element }) => (
                <Route key={path} path={path} element={element} />
              ))}
              <Route path="used-by" element={<UsedBy urls={object.used_by ?? []} />} />
              <Route path="history" element={<HistoryList object={url} />} />
            </Routes>
          </>
        )}
      </Load>
    </Page>
  );
}

/** The object at a URL of the API, with a link if it has a page. */
export function ObjectLink({ url }: { url: string }) {
  const { kind, name, project, page } = objectAt(url);
  const isForeign = project !== useScope().project && project !== "";
  return (
    <>
      {page ? <Link to={page}>{name}</Link> : name}
      <small className="subtitle">{isForeign ? `${kind} of project ${project}` : kind}</small>
    </>
  );
}

function UsedBy({ urls }: { urls: string[] }) {
  return (
    <Table
      label="users"
      rows={urls}
      id={(url) => url}
      empty={<Empty icon={Link2Off} title="Nothing uses it" />}
      columns={[{ title: "Object", render: (url) => <ObjectLink url={url} /> }]}
    />
  );
}
