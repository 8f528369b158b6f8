/** The dialog that updates the image of an application container. */

import { RefreshCw } from "lucide-react";
import { call } from "../api/client";
import type { Instance } from "../api/types";
import * as urls from "../api/urls";
import { DialogAction, notify } from "../components/actions";
import { Check, Input } from "../components/basics";
import { useScope } from "../context";
import { LatestProgress } from "./Operations";

export function UpdateImage({ instance: { name, config } }: { instance: Instance }) {
  const { api } = useScope();
  if (config["image.type"] !== "oci") return null;
  return (
    <DialogAction
      label="Update"
      icon={RefreshCw}
      title={`Update ${name}?`}
      run={async ({ text, flag }) => {
        const { metadata } = await call("POST", api(urls.instances.update(name)), {
          reference: text("reference"),
          rollback_volumes: flag("volumes"),
          discard_data: flag("discard"),
        });
        notify("good", metadata?.updated ? `Updated ${name}` : `${name} is up to date`);
      }}
    >
      <p>
        If the image has changed, the application is stopped and gets a snapshot and a new root file system. If the
        application does not become healthy, it is rolled back to the old image.
      </p>
      <Input label="Image" name="reference" required defaultValue={config["image.oci.reference"]} />
      <Check name="volumes" label="After a failure, also restore the data in its volumes" />
      <Check name="discard" label="Discard files in the image's VOLUME paths that are not on a volume" />
      <LatestProgress description="Updating the image of an instance" cancel="Roll back" />
    </DialogAction>
  );
}
