/** The list page and the detail page that most kinds of objects share. */

import { type ComponentProps, type ReactNode, useState } from "react";
import { Link, Route, Routes, useNavigate } from "react-router-dom";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { Config, Named } from "../api/types";
import { Editor } from "../components/Editor";
import { type Column, Table } from "../components/Table";
import { Delete, DialogAction, type Values } from "../components/actions";
import { Empty, Input, Load, Page, Tabs } from "../components/basics";
import { KeysForm } from "../components/keys";
import { useScope } from "../context";
import type { Kind } from "../rights";
import { HistoryList } from "./History";

interface ListProps<T> {
  title: string;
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
  /** What these objects are for, shown while there are none. */
  purpose: string;
  children?: ReactNode;
}

export function ListPage<T>({
  title,
  plural = title.toLowerCase(),
  url,
  sample,
  name,
  to,
  columns,
  filter = () => true,
  actions,
  purpose,
  children,
}: ListProps<T>) {
  const { api, link } = useScope();
  return (
    <Page title={title} actions={actions}>
      <Load from={useApi<T[]>(api(url, { recursion: 1 }), sample)}>
        {(rows) => (
          <Table
            label={plural}
            rows={rows.filter(filter)}
            id={to}
            searchable
            empty={<Empty title={`No ${plural} yet`}>{purpose}</Empty>}
            columns={[
              { title: "Name", text: name, render: (row) => <Link to={link(to(row))}>{name(row)}</Link> },
              ...columns,
            ]}
          />
        )}
      </Load>
      {children}
    </Page>
  );
}

export const DESCRIPTION: Column<Named> = { title: "Description", text: (row) => row.description, minor: true };
export const USED_BY: Column<Named> = { title: "Used by", text: (row) => String(row.used_by?.length ?? 0) };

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
  actions?: ReactNode;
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
  actions,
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
  return (
    <Page
      title={name}
      parent={parent}
      actions={
        <>
          {actions}
          {loaded.data && (mayDelete ?? allows("delete")) && (
            <Delete noun={noun} name={name} run={remove} usesTrash={noun === "volume"}>
              {consequence}
            </Delete>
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
  // The server has encoded the name already.
  const page = url.replace("/1.0", "").replace(/^\/network-acls/, "/acls");
  const hasPage = /^\/(instances|profiles|images|acls|placement-groups|networks(\/[^/]+\/[\w-]+)?)\/[^/?]+(\?.*)?$/;
  const own = `?project=${useScope().project}`;
  const text = decodeURIComponent(url.slice("/1.0/".length, url.endsWith(own) ? -own.length : undefined));
  return hasPage.test(page) ? <Link to={page}>{text}</Link> : text;
}

function UsedBy({ urls }: { urls: string[] }) {
  return (
    <Table
      label="users"
      rows={urls}
      id={(url) => url}
      empty={<Empty title="Nothing uses it" />}
      columns={[{ title: "Object", render: (url) => <ObjectLink url={url} /> }]}
    />
  );
}
