/** The steps that make a new server or cluster ready for work. */

import { type ReactNode, useState } from "react";
import { Link } from "react-router-dom";
import { useApi } from "../api/live";
import type { AuthIdentity, Instance, Member, Network, Pool } from "../api/types";
import * as urls from "../api/urls";
import { Section } from "../components/basics";
import { InProject, useScope } from "../context";
import { AddMember, EnableClustering } from "./Cluster";
import { AddBackupTarget } from "./backupTargets";
import { Invite } from "./identities";
import { CreateNetwork } from "./networks";
import { CreateChannel } from "./notifications";
import { CreatePool } from "./storage";

const HIDDEN = "lxd-node.checklist-hidden";
/** The smallest cluster that survives the failure of a member. */
const REDUNDANT = 3;

interface Step {
  title: string;
  why: string;
  /** Whether the step is done, or undefined until its data has loaded. */
  isDone?: boolean;
  button: ReactNode;
}

function useSteps(instances: Instance[]): Step[] {
  const { isClustered } = useScope();
  const pools = useApi<Pool[]>(urls.pools.expanded).data;
  const networks = useApi<Network[]>(urls.networks.expanded).data;
  const members = useApi<Member[]>(urls.members.expanded).data;
  const targets = useApi<string[]>(urls.backupTargets.all).data;
  const channels = useApi<string[]>(urls.notificationChannels.all).data;
  const identities = useApi<AuthIdentity[]>(urls.identities.expanded).data;
  return [
    {
      title: "Storage",
      why: "Instances and volumes keep their files in a pool.",
      isDone: pools?.some((pool) => pool.status === "Created"),
      button: <CreatePool />,
    },
    {
      title: "Network",
      why: "A network gives instances their addresses.",
      isDone: networks?.some((network) => network.managed && network.status === "Created"),
      button: <CreateNetwork />,
    },
    {
      title: "First instance",
      why: "A container, an application or a virtual machine.",
      isDone: instances.length > 0,
      button: (
        <Link className="button" to="/launch">
          Launch one
        </Link>
      ),
    },
    {
      title: "Three members",
      why: "The cluster then keeps working when a member fails.",
      isDone: members && members.length >= REDUNDANT,
      button: isClustered ? <AddMember /> : <EnableClustering />,
    },
    {
      title: "Backup target",
      why: "Off-site backups survive the loss of all members.",
      isDone: targets && targets.length > 0,
      button: <AddBackupTarget />,
    },
    {
      title: "Notifications",
      why: "Get notified of problems by email or in a chat.",
      isDone: channels && channels.length > 0,
      button: <CreateChannel />,
    },
    {
      title: "Your team",
      why: "Each person gets a login and a role.",
      isDone: identities?.some((identity) => identity.authentication_method !== "tls"),
      button: <Invite />,
    },
  ];
}

/** Shown until all steps are done, or until it is hidden in this browser, which needs a first instance. */
export function Checklist({ instances }: { instances: Instance[] }) {
  const [isHidden, setHidden] = useState(localStorage.getItem(HIDDEN) !== null);
  const hide = () => {
    localStorage.setItem(HIDDEN, "true");
    setHidden(true);
  };
  if (isHidden && instances.length) return null;
  return (
    <InProject project="default">
      <Steps instances={instances} hide={hide} />
    </InProject>
  );
}

function Steps({ instances, hide }: { instances: Instance[]; hide: () => void }) {
  const steps = useSteps(instances);
  // A row stays when its step is done, because its dialog may still show a token or a link.
  const [wereOpen, setWereOpen] = useState<string[]>([]);
  const opened = steps.filter((step) => step.isDone === false && !wereOpen.includes(step.title));
  if (opened.length) setWereOpen([...wereOpen, ...opened.map((step) => step.title)]);
  if (!wereOpen.length) return null;
  const done = steps.filter((step) => step.isDone).length;
  return (
    <Section
      title="Set up"
      actions={
        <>
          <span className="muted">{`${done} of ${steps.length} done`}</span>
          {instances.length > 0 && <button onClick={hide}>Hide</button>}
        </>
      }
    >
      <ol className="card divided checklist" aria-label="Set up">
        {steps
          .filter((step) => !instances.length || wereOpen.includes(step.title))
          .map(({ title, why, isDone, button }) => (
            <li key={title}>
              <span className={isDone ? "mark done" : "mark"} role="img" aria-label={isDone ? "Done" : "To do"} />
              <div>
                <strong>{title}</strong> <span className="muted">{why}</span>
              </div>
              {button}
            </li>
          ))}
      </ol>
    </Section>
  );
}
