/** A project's logins to OCI registries, and the field for an image in a registry. */

import { KeyRound, Plus } from "lucide-react";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { Registry } from "../api/types";
import * as urls from "../api/urls";
import { Delete, DialogAction } from "../components/actions";
import { Empty, Input, Load, Section, TextArea } from "../components/basics";
import { Table } from "../components/Table";
import { useScope } from "../context";

export function ReferenceField() {
  return <Input label="Reference" name="reference" required help="Such as nginx or ghcr.io/owner/app:1" />;
}

/** Return the `source` of a request, given the value of `ReferenceField`. */
export function registrySource(text: (name: string) => string) {
  return { type: "image", mode: "pull", protocol: "oci", alias: text("reference").trim() };
}

export function Registries() {
  const { api, onProject } = useScope();
  const mayEdit = onProject("can_edit_images");
  const add = (
    <DialogAction
      label="Add login"
      icon={Plus}
      title="Add or replace a registry login"
      run={({ form, text }) =>
        call("PUT", api(urls.registries.one(text("name"))), {
          username: text("username"),
          password: form.get("password"),
          certificate: text("certificate"),
        })
      }
    >
      <Input label="Registry" name="name" required placeholder="ghcr.io" />
      <Input label="User" name="username" />
      <Input
        label="Password"
        name="password"
        type="password"
        autoComplete="new-password"
        help="The password is never shown again"
      />
      <TextArea
        label="Certificate"
        name="certificate"
        rows={3}
        help="Only for a private certificate authority, in PEM format"
      />
    </DialogAction>
  );
  return (
    <Section title="Registry logins" actions={mayEdit && add}>
      <Load from={useApi<Registry[]>(api(urls.registries.all, { recursion: 1 }))}>
        {(rows) => (
          <Table
            label="registry logins"
            rows={rows}
            id={(row) => row.name}
            empty={
              <Empty icon={KeyRound} title="No registry logins">
                Only private OCI registries need a login.
              </Empty>
            }
            columns={[
              { title: "Registry", text: (row) => row.name },
              { title: "User", text: (row) => row.username },
              { title: "Authority", text: (row) => (row.certificate ? "Private" : "System"), minor: true },
            ]}
            actions={({ name }) =>
              mayEdit && (
                <Delete noun="login" name={name} run={async () => call("DELETE", api(urls.registries.one(name)))} />
              )
            }
          />
        )}
      </Load>
    </Section>
  );
}
