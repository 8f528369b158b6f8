/** The file browser, for instances and backups. It never shows a file's content, which a guest controls. */

import { useQuery } from "@tanstack/react-query";
import {
  Download,
  File as FileIcon,
  FileSymlink,
  Folder,
  FolderOpen,
  PowerOff,
  RefreshCw,
  Upload as UploadIcon,
} from "lucide-react";
import { type FormEvent, type ReactNode, useState } from "react";
import { Link, useSearchParams } from "react-router-dom";
import { download, get, query } from "../api/client";
import { cache } from "../api/live";
import type { Directory, DirectoryEntry, Instance } from "../api/types";
import { uploadFile } from "../api/upload";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { Action, DialogAction, type Values } from "../components/actions";
import { Check, Empty, Input, Load, Meter, Notice } from "../components/basics";
import { useScope } from "../context";
import { join, normalize, trail } from "../files";
import * as format from "../format";
import "./files.css";

interface Props {
  /** The URLs that list a directory and that read a file, without the parameter `path`. */
  listUrl: string;
  fileUrl: string;
  /** It cannot change, so it is read only once. */
  isFixed?: boolean;
  /** Buttons for the directory that is shown, and for one of its entries. */
  tools?: (directory: string, listing: Directory) => ReactNode;
  actions?: (path: string, entry: DirectoryEntry) => ReactNode;
}

export function FileBrowser({ listUrl, fileUrl, isFixed, tools, actions }: Props) {
  const [parameters, setParameters] = useSearchParams();
  const directory = normalize(parameters.get("path") ?? "");
  const linkTo = (path: string) => {
    const changed = new URLSearchParams(parameters);
    changed.set("path", path);
    changed.delete("search");
    return `?${changed}`;
  };
  const goTo = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    setParameters(linkTo(normalize(String(new FormData(event.currentTarget).get("path")))));
    event.currentTarget.reset();
  };
  const url = query(listUrl, { path: directory });
  // The query's key is not a URL, so events do not refresh it. A refresh would run restic, or log an access to the
  // instance.
  const listing = useQuery({
    queryKey: ["directory", url],
    queryFn: async ({ signal }) => (await get<Directory>(url, signal)).data,
    staleTime: isFixed ? Infinity : 0,
  });
  return (
    <div className="stack">
      <div className="section-header">
        <nav className="trail" aria-label="Path">
          {[{ name: "Top", path: "/" }, ...trail(directory)].map(({ name, path }) =>
            path === directory ? (
              <strong key={path} aria-current="location">
                {name}
              </strong>
            ) : (
              <span key={path}>
                <Link to={linkTo(path)}>{name}</Link> /
              </span>
            ),
          )}
        </nav>
        <div className="row">
          <form className="go-to" onSubmit={goTo}>
            <input name="path" aria-label="Go to directory" placeholder="Go to /path" autoComplete="off" required />
            <button>Go</button>
          </form>
          {!isFixed && (
            <button onClick={() => void listing.refetch()}>
              <RefreshCw />
              Reload
            </button>
          )}
          {listing.data && tools?.(directory, listing.data)}
        </div>
      </div>
      <Load from={{ data: listing.error ? undefined : listing.data, error: listing.error, reload: listing.refetch }}>
        {({ entries, total }) => (
          <div>
            {total > entries.length && (
              <Notice kind="info">
                These are the first {entries.length} of {total} entries.
              </Notice>
            )}
            <Table
              key={url}
              label="files"
              rows={entries.map((entry, index) => ({ ...entry, index }))}
              id={(row) => String(row.index)}
              searchable
              empty={<Empty title="This directory is empty" icon={FolderOpen} />}
              columns={[
                {
                  title: "Name",
                  text: (row) => row.name,
                  number: (row) => Number(!row.is_directory),
                  render: (row) => <Name entry={row} to={linkTo(join(directory, row.name))} />,
                },
                {
                  title: "Size",
                  number: (row) => row.size ?? undefined,
                  render: (row) => <span className="figure">{row.size == null ? "" : format.bytes(row.size)}</span>,
                },
                {
                  title: "Modified",
                  number: (row) => Date.parse(row.modified_at ?? "") || undefined,
                  render: (row) => format.time(row.modified_at),
                  minor: true,
                },
              ]}
              actions={(row) => (
                <>
                  {row.type === "file" && (
                    <Action
                      label="Download"
                      icon={Download}
                      name={`Download ${row.name}`}
                      run={() => download(query(fileUrl, { path: join(directory, row.name) }), row.name)}
                    />
                  )}
                  {actions?.(join(directory, row.name), row)}
                </>
              )}
            />
          </div>
        )}
      </Load>
    </div>
  );
}

function Name({ entry, to }: { entry: DirectoryEntry; to: string }) {
  return (
    <span className="file-name">
      {entry.is_directory ? (
        <Folder className="directory" />
      ) : entry.type === "symlink" ? (
        <FileSymlink />
      ) : (
        <FileIcon />
      )}
      {entry.is_directory ? <Link to={to}>{entry.name}</Link> : entry.name}
      {entry.type === "symlink" && <span className="muted"> {entry.target ? `→ ${entry.target}` : "(link)"}</span>}
    </span>
  );
}

export function InstanceFiles({ instance }: { instance: Instance }) {
  const { api } = useScope();
  const fileUrl = api(urls.instances.files(instance.name));
  if (instance.type === "virtual-machine" && instance.status === "Stopped")
    return (
      <Empty title={`${instance.name} is not running`} icon={PowerOff}>
        A virtual machine's files are read by its agent.
      </Empty>
    );
  return (
    <FileBrowser
      listUrl={api(urls.instances.directory(instance.name))}
      fileUrl={fileUrl}
      tools={(directory, listing) => <Upload url={fileUrl} directory={directory} listing={listing} />}
    />
  );
}

function Upload({ url, directory, listing }: { url: string; directory: string; listing: Directory }) {
  const [progress, setProgress] = useState<{ file: File; sent: number }>();
  const upload = async ({ form }: Values) => {
    // Leaving the page would abort the upload, and leave a truncated file.
    const warn = (event: Event) => event.preventDefault();
    addEventListener("beforeunload", warn);
    try {
      for (const file of form.getAll("files") as File[]) {
        const to = query(url, { path: join(directory, file.name) });
        await uploadFile(to, file, (sent) => setProgress({ file, sent }));
      }
    } finally {
      removeEventListener("beforeunload", warn);
      setProgress(undefined);
      void cache.invalidateQueries({ queryKey: ["directory"] });
    }
  };
  return (
    <DialogAction
      label="Upload"
      icon={UploadIcon}
      kind="primary"
      title={`Upload files to ${directory}`}
      done="Uploaded"
      run={upload}
    >
      <UploadFields listing={listing} />
      {progress && (
        <Meter
          label={progress.file.name}
          fraction={progress.sent / progress.file.size}
          text={`${format.bytes(progress.sent)} of ${format.bytes(progress.file.size)}`}
        />
      )}
    </DialogAction>
  );
}

function UploadFields({ listing }: { listing: Directory }) {
  const [names, setNames] = useState<string[]>([]);
  const taken = names.filter((name) => listing.entries.some((entry) => entry.name === name));
  const isPartial = listing.total > listing.entries.length && names.length > 0;
  return (
    <>
      <Input
        label="Files"
        name="files"
        type="file"
        help="A new file belongs to root. A file that is overwritten keeps its owner and permissions"
        multiple
        required
        onChange={(event) => setNames([...(event.target.files ?? [])].map((file) => file.name))}
      />
      {(taken.length > 0 || isPartial) && (
        <Check key={taken.join("/")} label={`Overwrite ${taken.join(", ") || "any files with these names"}`} required />
      )}
    </>
  );
}
