/** The dialog that sets an instance's failover, backups and fixed address. */

import { call, query } from "../api/client";
import type { Instance } from "../api/types";
import * as urls from "../api/urls";
import { DialogAction } from "../components/actions";
import { Check } from "../components/basics";
import { useScope } from "../context";

/** The instance may be in another project than the selected one. */
export function Protect({ instance: { name, project } }: { instance: Pick<Instance, "name" | "project"> }) {
  const { isClustered, onInstance } = useScope();
  if (!onInstance("can_edit", name, project)) return null;
  return (
    <DialogAction
      label="Protect"
      name={`Protect ${name}`}
      submit="Save"
      title={`Protect ${name}`}
      run={({ form }) =>
        call("PATCH", query(urls.instances.one(name), { project }), { config: Object.fromEntries(form) })
      }
    >
      {isClustered && <Check label="Fail over if its member fails" name="cluster.failover" value="true" />}
      <Check label="Back it up daily" name="backups.schedule" value="@daily" />
    </DialogAction>
  );
}
