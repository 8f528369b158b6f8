/** The pages of trusted certificates and of logins. */

import { FileKey, Plus } from "lucide-react";
import { call, path, start } from "../api/client";
import { useApi } from "../api/live";
import type { Certificate, Login, Operation } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { DialogAction, type Values } from "../components/actions";
import { Check, Copyable, Empty, Input, ListInput, Load, Section, TextArea } from "../components/basics";
import { useNames } from "../context";
import * as format from "../format";
import { wordFor } from "../states";
import { authorOf } from "./History";
import { DetailPage, ListPage } from "./resource";

export function Certificates() {
  return (
    <ListPage<Certificate>
      title="Certificates"
      icon={FileKey}
      url={urls.certificates.all}
      name={(row) => row.name || row.fingerprint.slice(0, 12)}
      to={(row) => path`/certificates/${row.fingerprint}`}
      columns={[
        { title: "Type", text: (row) => wordFor(row.type) },
        {
          title: "Access",
          text: (row) => (row.restricted ? row.projects.join(", ") || "Only its roles" : "Everything"),
        },
        {
          title: "Fingerprint",
          text: (row) => row.fingerprint,
          render: (row) => <code>{row.fingerprint.slice(0, 12)}</code>,
          minor: true,
        },
      ]}
      purpose="Remote clients, such as lxc and Terraform, are trusted by their certificates."
      actions={<AddClient />}
    >
      <Logins />
    </ListPage>
  );
}

function AddClient() {
  const add = ({ text }: Values) => {
    const projects = text("projects")
      .split(/[\s,]+/)
      .filter(Boolean);
    const certificate = text("certificate").replace(/-----[^-]*-----|\s/g, "");
    const body = { name: text("name"), type: "client", restricted: projects.length > 0, projects };
    return start("POST", urls.certificates.all, certificate ? { ...body, certificate } : { ...body, token: true });
  };
  const show = (operation: Operation | null) => {
    if (!operation?.metadata) return <p>The certificate is trusted.</p>;
    const { request, fingerprint, addresses, secret, expiresAt } = operation.metadata;
    const token = format.token({
      client_name: (request as Certificate).name,
      fingerprint,
      addresses,
      secret,
      expires_at: expiresAt,
    });
    return <Copyable label="Run this on the client. It works once." text={`lxc remote add lxd-node ${token}`} />;
  };
  return (
    <DialogAction
      label="Trust a client"
      icon={Plus}
      submit="Trust"
      kind="primary"
      title="Trust a client"
      run={add}
      result={show}
    >
      <Input label="Name" name="name" required />
      <Input
        label="Projects"
        name="projects"
        help="Separated by commas. If empty, the client is an administrator, which equals root on every member"
      />
      <TextArea
        label="Certificate"
        name="certificate"
        rows={4}
        help="In PEM format. If empty, you get a token for the client instead"
      />
    </DialogAction>
  );
}

function Logins() {
  return (
    <Section title="Browser logins">
      <Load from={useApi<Login[]>(urls.logins.expanded)}>
        {(logins) => (
          <Table
            label="logins"
            rows={logins}
            id={(row) => row.id}
            empty={
              <Empty title="No logins">
                <code>lxd-node ui</code> prints a link that creates a login.
              </Empty>
            }
            columns={[
              { title: "Requested by", text: (row) => authorOf(row) },
              { title: "Created", text: (row) => format.time(row.created_at), minor: true },
              { title: "Expires", text: (row) => format.time(row.expires_at) },
            ]}
            actions={(row) => (
              <DialogAction
                label="Revoke"
                kind="danger"
                title={`Revoke the login of ${authorOf(row)} from ${format.time(row.created_at)}?`}
                done="Revoked the login"
                run={() => call("DELETE", urls.logins.one(row.id))}
              >
                <p>That browser is logged out, and its terminals are closed.</p>
              </DialogAction>
            )}
          />
        )}
      </Load>
    </Section>
  );
}

export function CertificateDetail() {
  const [fingerprint] = useNames();
  const url = urls.certificates.one(fingerprint);
  return (
    <DetailPage
      noun="certificate"
      name={useApi<Certificate>(url).data?.name || fingerprint.slice(0, 12)}
      parent={["Certificates", "/certificates"]}
      base={path`/certificates/${fingerprint}`}
      url={url}
      fields={["name", "description", "type", "restricted", "projects"]}
      consequence="The client with this certificate loses all access."
    >
      {(value, change) => (
        <>
          <Input
            label="Name"
            value={String(value.name ?? "")}
            onChange={(event) => change({ name: event.target.value })}
          />
          <Check
            label="Restrict it to some projects"
            checked={!!value.restricted}
            onChange={(event) => change({ restricted: event.target.checked })}
          />
          {!!value.restricted && (
            <ListInput label="Projects" value={value.projects} onChange={(projects) => change({ projects })} />
          )}
        </>
      )}
    </DetailPage>
  );
}
