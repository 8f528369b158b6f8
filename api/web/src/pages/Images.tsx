import { CloudDownload, Disc3, Download, Plus, Upload } from "lucide-react";
import { useState } from "react";
import { call, path } from "../api/client";
import { useApi } from "../api/live";
import type { Config, Image } from "../api/types";
import * as urls from "../api/urls";
import { Delete, DialogAction, type Values } from "../components/actions";
import { Ago, Check, Facts, Input, Section } from "../components/basics";
import { Table } from "../components/Table";
import { useNames, useScope } from "../context";
import * as format from "../format";
import { LatestProgress } from "./Operations";
import { ReferenceField, Registries, registrySource } from "./Registries";
import { RemoteImageFields, remoteSource } from "./remoteImages";
import { DetailPage, ListPage } from "./resource";

export function imageLabel(image: Image): string {
  return image.aliases[0]?.name ?? image.properties.description ?? image.fingerprint.slice(0, 12);
}

export function Images() {
  const { api, may } = useScope();
  const [isVm, setVm] = useState(false);
  const add = async (body: unknown, { text }: Values) => {
    const { metadata } = await call("POST", api(urls.images.all), body);
    if (text("alias"))
      await call("POST", api(urls.imageAliases.all), { name: text("alias"), target: metadata!.fingerprint });
  };
  const alias = may("create", "image_aliases") && (
    <Input label="Alias" name="alias" help="A name by which to launch the image" />
  );
  return (
    <ListPage<Image>
      title="Images"
      icon={Disc3}
      url={urls.images.all}
      name={imageLabel}
      to={(row) => path`/images/${row.fingerprint}`}
      purpose="Instances are created from images, which come from an image server, an OCI registry or a file."
      columns={[
        {
          title: "Description",
          text: (row) => [row.properties.description, ...row.aliases.map(({ name }) => name)].join(" "),
          render: ({ properties, aliases }) => (
            <>
              {properties.description}
              {aliases.length > 1 && (
                <small className="subtitle">
                  Also named{" "}
                  {aliases
                    .slice(1)
                    .map(({ name }) => name)
                    .join(", ")}
                </small>
              )}
            </>
          ),
          minor: true,
        },
        {
          title: "Fingerprint",
          text: (row) => row.fingerprint,
          render: (row) => <code>{row.fingerprint.slice(0, 12)}</code>,
          minor: true,
        },
        { title: "Architecture", text: (row) => row.architecture, minor: true },
        {
          title: "Size",
          number: (row) => row.size,
          render: (row) => <span className="figure">{format.bytes(row.size)}</span>,
        },
        {
          title: "Added",
          text: (row) => row.uploaded_at,
          render: (row) => <Ago time={row.uploaded_at} />,
          minor: true,
        },
      ]}
      actions={
        may("create", "images") && (
          <>
            <DialogAction
              label="Upload"
              icon={Upload}
              title="Upload an image"
              done="Imported the image"
              run={(values) => add(values.form.get("file"), values)}
            >
              <Input
                label="Tarball"
                name="file"
                type="file"
                required
                help="A unified image, with metadata.yaml and rootfs, or a file from docker save"
              />
              {alias}
            </DialogAction>
            <DialogAction
              label="Pull"
              icon={CloudDownload}
              title="Pull an image from an OCI registry"
              done="Pulled the image"
              run={(values) => add({ source: registrySource(values.text), auto_update: values.flag("update") }, values)}
            >
              <ReferenceField />
              {alias}
              <Check name="update" label="Keep it up to date" />
              <LatestProgress description="Downloading image" />
            </DialogAction>
            <DialogAction
              label="Download"
              icon={Download}
              kind="primary"
              title="Download an image"
              done="Downloaded the image"
              run={(values) => add({ source: remoteSource(values.text), auto_update: values.flag("update") }, values)}
            >
              <RemoteImageFields isVm={isVm} setVm={setVm} />
              {alias}
              <Check name="update" label="Keep it up to date" />
              <LatestProgress description="Downloading image" />
            </DialogAction>
          </>
        )
      }
    >
      <Registries />
    </ListPage>
  );
}

export function ImageDetail() {
  const [fingerprint] = useNames();
  const { api } = useScope();
  const url = api(urls.images.one(fingerprint));
  const image = useApi<Image>(url).data;
  return (
    <DetailPage
      noun="image"
      kind="images"
      name={image ? imageLabel(image) : fingerprint.slice(0, 12)}
      parent={["Images", "/images"]}
      base={path`/images/${fingerprint}`}
      url={url}
      fields={["auto_update", "public", "properties", "profiles", "expires_at"]}
      consequence="Instances that were created from this image keep working."
      above={
        image && (
          <Facts
            items={[
              ["Fingerprint", <code>{image.fingerprint}</code>],
              ["Architecture", image.architecture],
              ["Size", format.bytes(image.size)],
              ["Added", format.time(image.uploaded_at)],
            ]}
          />
        )
      }
      below={image && <Aliases image={image} />}
    >
      {(value, change) => {
        const properties = (value.properties ?? {}) as Config;
        return (
          <>
            <Input
              label="Description"
              value={properties.description ?? ""}
              onChange={(event) => change({ properties: { ...properties, description: event.target.value } })}
            />
            <Check
              label="Anyone may download it"
              checked={!!value.public}
              onChange={(event) => change({ public: event.target.checked })}
            />
            <Check
              label="Keep it up to date"
              checked={!!value.auto_update}
              onChange={(event) => change({ auto_update: event.target.checked })}
            />
          </>
        );
      }}
    </DetailPage>
  );
}

function Aliases({ image }: { image: Image }) {
  const { api, may } = useScope();
  const add = (
    <DialogAction
      label="Add alias"
      icon={Plus}
      title="Add an alias"
      run={({ text }) => call("POST", api(urls.imageAliases.all), { name: text("name"), target: image.fingerprint })}
    >
      <Input label="Name" name="name" required />
    </DialogAction>
  );
  return (
    <Section title="Aliases" actions={may("create", "image_aliases") && add}>
      <Table
        label="aliases"
        rows={image.aliases}
        id={(row) => row.name}
        empty={<p className="muted">It has none.</p>}
        columns={[{ title: "Name", text: (row) => row.name }]}
        actions={({ name }) =>
          may("delete", "image_aliases") && (
            <Delete noun="alias" name={name} run={async () => call("DELETE", api(urls.imageAliases.one(name)))} />
          )
        }
      />
    </Section>
  );
}
