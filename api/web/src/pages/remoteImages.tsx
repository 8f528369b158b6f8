/** The form fields that name an image on an image server. */

import { useQuery } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { call } from "../api/client";
import type { OfferedImage } from "../api/types";
import * as urls from "../api/urls";
import { Check, Input, Notice, Select } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";

const MAX_SHOWN = 50;
const typeOf = (isVm: unknown) => (isVm ? "virtual-machine" : "container");
const nameOf = ({ aliases, fingerprint }: OfferedImage) => aliases[0] ?? fingerprint;

/** Return the `source` of a request, given the values of `RemoteImageFields`. */
export function remoteSource(text: (name: string) => string) {
  const server = { server: text("server"), protocol: text("protocol") };
  return { type: "image", mode: "pull", ...server, alias: text("remote"), image_type: typeOf(text("vm")) };
}

export interface RemoteImage {
  server: string;
  protocol: string;
  alias: string;
}

interface Props {
  isVm: boolean;
  setVm: (isVm: boolean) => void;
  /** It must be the same function in each rendering. */
  onChange?: (image: RemoteImage) => void;
}

export function RemoteImageFields({ isVm, setVm, onChange }: Props) {
  const { api } = useScope();
  const [server, setServer] = useState("https://images.lxd.canonical.com");
  const [protocol, setProtocol] = useState("simplestreams");
  const [name, setName] = useState("");
  useEffect(() => onChange?.({ server, protocol, alias: name.trim() }), [onChange, server, protocol, name]);
  // The daemon contacts a server only when the user asks for it.
  const list = useQuery({
    queryKey: [api(urls.images.remote), server, protocol],
    queryFn: () => call<OfferedImage[]>("POST", api(urls.images.remote), { server, protocol }),
    enabled: false,
  });
  const words = name.toLowerCase().split(/\s+/);
  const found = list.data?.filter(({ type, aliases, description, fingerprint }) => {
    const text = [...aliases, description].join(" ").toLowerCase();
    return type === typeOf(isVm) && (fingerprint === name || words.every((word) => text.includes(word)));
  });
  return (
    <>
      <div className="columns">
        <Input
          label="Image server"
          name="server"
          type="url"
          required
          value={server}
          onChange={(event) => setServer(event.target.value)}
        />
        <Select
          label="Protocol"
          name="protocol"
          options={["simplestreams", "lxd"]}
          value={protocol}
          onChange={(event) => setProtocol(event.target.value)}
        />
      </div>
      <Check label="For a virtual machine" name="vm" checked={isVm} onChange={(event) => setVm(event.target.checked)} />
      <div className="key">
        <Input
          label="Image on that server"
          name="remote"
          required
          placeholder="debian/12/cloud"
          help="An alias, a fingerprint, or words to search for"
          value={name}
          onChange={(event) => setName(event.target.value)}
          onKeyDown={(event) => {
            if (event.key !== "Enter") return;
            event.preventDefault();
            void list.refetch();
          }}
        />
        <button
          type="button"
          aria-busy={list.isFetching}
          disabled={list.isFetching}
          onClick={() => void list.refetch()}
        >
          Search
        </button>
      </div>
      {list.error && <Notice kind="bad">{list.error.message}</Notice>}
      {found && (
        <div className="choices card" role="group" aria-label="Images found">
          {found.slice(0, MAX_SHOWN).map((image) => (
            <button
              key={image.fingerprint}
              type="button"
              aria-pressed={name === nameOf(image)}
              onClick={() => setName(nameOf(image))}
            >
              {format.shorten(nameOf(image))}{" "}
              <small>
                {image.description} · {format.bytes(image.size)}
              </small>
            </button>
          ))}
          <small role="status">
            Found {format.count(found.length, "image")}
            {found.length > MAX_SHOWN && ". Type more to narrow the list"}
          </small>
        </div>
      )}
    </>
  );
}
