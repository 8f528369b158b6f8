/** The actions on a whole stack. */

import { ArrowRightLeft } from "lucide-react";
import type { ReactNode } from "react";
import { call, query } from "../api/client";
import type { Instance } from "../api/types";
import * as urls from "../api/urls";
import { useScope, useTargets } from "../context";
import { isFinishedJob, servicesOf } from "../stacks";
import { PowerActions } from "./PowerActions";
import { DialogAction } from "./actions";
import { Select } from "./basics";

interface Props {
  /** All instances of one stack of the selected project. */
  instances: Instance[];
  layout: "page" | "menu";
  /** Further items for the menu. */
  children?: ReactNode;
}

export function StackActions({ instances, layout, children }: Props) {
  const services = servicesOf(instances);
  const subject = `stack ${instances[0].stack}`;
  return (
    <PowerActions
      instances={services.filter((instance) => !isFinishedJob(instance, instances))}
      layout={layout}
      subject={subject}
      menuName={`More actions for ${subject}`}
      keeps
      among={instances}
    >
      <MoveStack services={services} />
      {children}
    </PowerActions>
  );
}

function MoveStack({ services }: { services: Instance[] }) {
  const { onInstance } = useScope();
  const [{ name, project, stack, location, status }] = services;
  const targets = useTargets().filter((member) => member !== location);
  if (!targets.length || status === "Error" || !services.every((service) => onInstance("can_edit", service.name)))
    return null;
  const body = { migration: true, live: false, with_group: true };
  return (
    <DialogAction
      label="Move"
      icon={ArrowRightLeft}
      title={`Move stack ${stack}`}
      done={`Moved stack ${stack}`}
      run={({ text }) => call("POST", query(urls.instances.one(name), { project, target: text("target") }), body)}
    >
      <p>The data is copied while the services run. The services are then stopped, and started on the other member.</p>
      <Select label="To member" name="target" options={targets} />
    </DialogAction>
  );
}
