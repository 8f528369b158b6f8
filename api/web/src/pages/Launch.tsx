import { type FormEvent, useState } from "react";
import { useNavigate } from "react-router-dom";
import { call, path } from "../api/client";
import { useApi } from "../api/live";
import type { Devices, Image, Named, Network, Pool } from "../api/types";
import * as urls from "../api/urls";
import { useRequest } from "../components/actions";
import { Check, Input, Load, Notice, Page, Select, TextArea } from "../components/basics";
import { helpText, useKeys } from "../components/keys";
import { useScope, useTargets } from "../context";
import { environmentKeys, mainDevices, overrides, sshKeys } from "../launch";
import { imageLabel } from "./Images";
import { isVm } from "./Instances";
import { LatestProgress } from "./Operations";
import { ReferenceField, registrySource } from "./Registries";
import { RemoteImageFields, remoteSource } from "./remoteImages";

const REGISTRY = "registry";
const REMOTE = "remote";
const DOWNLOADS: [string, string][] = [
  [REMOTE, "From an image server…"],
  [REGISTRY, "From an OCI registry…"],
];

/** The fields that are named for their configuration keys. */
const KEYS = [
  "limits.cpu",
  "limits.memory",
  "security.secureboot",
  "cloud-init.user-data",
  "security.protection.delete",
  "backups.schedule",
  "cluster.failover",
];

export function Launch() {
  const { api, link, inherits, may, onInstance } = useScope();
  const mayDownload = !inherits("images") || may("create", "images");
  const navigate = useNavigate();
  const request = useRequest();
  const keys = useKeys("instance");
  const targets = useTargets();
  const images = useApi<Image[]>(api(urls.images.all, { recursion: 1 }));
  const profiles = useApi<(Named & { devices: Devices })[]>(api(urls.profiles.all, { recursion: 1 })).data ?? [];
  const [chosenImage, setImage] = useState("");
  // In the order in which they were chosen, which is the order in which they apply.
  const [chosenProfiles, setProfiles] = useState(["default"]);
  const inherited: Devices = Object.assign(
    {},
    ...chosenProfiles.map((name) => profiles.find((one) => one.name === name)?.devices),
  );
  const image = chosenImage || images.data?.[0]?.fingerprint || (mayDownload ? REMOTE : "");
  const [isRemoteVm, setRemoteVm] = useState(false);
  const makesVm = image === REMOTE ? isRemoteVm : images.data?.some((one) => one.fingerprint === image && isVm(one));

  const isApplication =
    image === REGISTRY || images.data?.some((one) => one.fingerprint === image && one.properties.type === "oci");

  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const text = (field: string) => String(form.get(field) ?? "");
    const name = text("name");
    const configured = KEYS.filter((key) => text(key).trim());
    const sources: Record<string, object> = { [REMOTE]: remoteSource(text), [REGISTRY]: registrySource(text) };
    void request.run(async () => {
      await call("POST", api(urls.instances.all, { target: text("target") }), {
        name,
        type: makesVm ? "virtual-machine" : "container",
        source: sources[image] ?? { type: "image", fingerprint: image },
        profiles: chosenProfiles,
        config: Object.fromEntries([
          ...configured.map((key) => [key, text(key)]),
          ...environmentKeys(text("environment")),
          ...sshKeys(text("ssh-user").trim() || "root", text("ssh-keys")),
        ]),
        devices: overrides(inherited, text("pool"), text("size").trim(), text("network")),
        start: form.has("start"),
      });
      navigate(link(path`/instances/${name}`));
    }, `Created instance ${name}`);
  };

  return (
    <Page title="Launch an instance" parent={["Instances", "/instances"]}>
      <Load from={images}>
        {(local) => (
          <form className="editor stack" onSubmit={onSubmit}>
            <Input label="Name" name="name" required autoFocus help="Letters, digits and hyphens" />
            <Select
              label="Image"
              required
              value={image}
              onChange={(event) => setImage(event.target.value)}
              options={[
                ...local.map((one): [string, string] => [
                  one.fingerprint,
                  imageLabel(one) + (isVm(one) ? " (virtual machine)" : ""),
                ]),
                ...(mayDownload ? DOWNLOADS : []),
              ]}
            />
            {image === REGISTRY && <ReferenceField />}
            {image === REMOTE && <RemoteImageFields isVm={isRemoteVm} setVm={setRemoteVm} />}
            {makesVm && <Check label="Turn off Secure Boot" name="security.secureboot" value="false" />}
            <fieldset className="plain">
              <legend>Profiles</legend>
              <div className="row">
                {profiles.map(({ name }) => (
                  <Check
                    key={name}
                    label={name}
                    checked={chosenProfiles.includes(name)}
                    onChange={(event) =>
                      setProfiles([
                        ...chosenProfiles.filter((one) => one !== name),
                        ...(event.target.checked ? [name] : []),
                      ])
                    }
                  />
                ))}
              </div>
            </fieldset>
            {targets.length > 0 && (
              <Select label="Member" name="target" options={[["", "Let the cluster choose"], ...targets]} />
            )}
            <div className="columns">
              <Input
                label="CPU limit"
                name="limits.cpu"
                placeholder={makesVm ? "1" : "Unlimited"}
                help={helpText(keys["limits.cpu"])}
              />
              <Input
                label="Memory limit"
                name="limits.memory"
                placeholder={makesVm ? "1GiB" : "Unlimited"}
                help={helpText(keys["limits.memory"])}
              />
            </div>
            {may("view", "profiles") && <DeviceFields inherited={inherited} />}
            <Protection />
            {!isApplication && (
              <div className="columns">
                <TextArea
                  label="Public SSH keys"
                  name="ssh-keys"
                  rows={3}
                  placeholder="ssh-ed25519 AAAA…"
                  help="One per line. The image needs cloud-init and an SSH server"
                />
                <Input label="SSH user" name="ssh-user" placeholder="root" />
              </div>
            )}
            {isApplication && (
              <TextArea label="Environment" name="environment" rows={3} help="One NAME=VALUE per line" />
            )}
            {!isApplication && (
              <TextArea
                label="cloud-init user data"
                name="cloud-init.user-data"
                rows={5}
                placeholder="#cloud-config"
                help={helpText(keys["cloud-init.user-data"])}
              />
            )}
            {onInstance("can_update_state", "*") && <Check label="Start it" name="start" defaultChecked />}
            {request.error && <Notice kind="bad">{request.error}</Notice>}
            <div className="row">
              <button className="primary" aria-busy={request.isBusy} disabled={request.isBusy}>
                Launch
              </button>
              {request.isBusy && <LatestProgress description="Creating instance" />}
            </div>
          </form>
        )}
      </Load>
    </Page>
  );
}

function DeviceFields({ inherited }: { inherited: Devices }) {
  const { api } = useScope();
  const pools = useApi<Pool[]>(api(urls.pools.expanded)).data ?? [];
  const networks = useApi<Network[]>(api(urls.networks.expanded)).data?.filter((one) => one.managed) ?? [];
  const {
    root: [, root],
    nic: [, nic],
  } = mainDevices(inherited);
  const options = (all: (Pool | Network)[], current = "None"): (string | [string, string])[] => [
    ["", `${current} (from profiles)`],
    ...all.filter((one) => one.status === "Created").map((one) => one.name),
  ];
  return (
    <div className="columns">
      <Select label="Storage pool" name="pool" options={options(pools, root.pool)} />
      <Input label="Disk size" name="size" placeholder={root.size ?? "The pool's default"} help="For example, 20GiB" />
      <Select label="Network" name="network" options={options(networks, nic.network ?? nic.parent ?? nic.nictype)} />
    </div>
  );
}

function Protection() {
  const { isClustered } = useScope();
  return (
    <fieldset className="plain">
      <legend>Protection</legend>
      <Check label="Prevent its deletion" name="security.protection.delete" value="true" />
      <Check label="Back it up daily (needs a backup target)" name="backups.schedule" value="@daily" />
      {isClustered && (
        <Check
          label="Fail over if its member fails (needs cluster.healing_threshold)"
          name="cluster.failover"
          value="true"
        />
      )}
    </fieldset>
  );
}
