/** The actions that start, stop and delete instances. */

import { Play, RotateCw, Square, Trash2 } from "lucide-react";
import type { ReactNode } from "react";
import { call } from "../api/client";
import { messageOf } from "../api/live";
import { changePower, named } from "../api/stackPower";
import type { Instance } from "../api/types";
import * as urls from "../api/urls";
import { useScope } from "../context";
import * as format from "../format";
import { isActive, isRestarting, isStoppable } from "../instances";
import { isTrue } from "../rights";
import { groupBy, stackKeyOf } from "../stacks";
import { Menu } from "./Menu";
import { Action, DialogAction, TrashHint } from "./actions";
import { Check } from "./basics";

/** Browsers open six connections to a server, and each waiting request holds one. The page needs the others. */
const CONCURRENCY = 4;
const SHUTDOWN_SECONDS = 60;

/** Run `work` for all items, and then fail with every error. */
async function forEach<T>(items: T[], work: (item: T) => Promise<unknown>): Promise<void> {
  const queue = [...items];
  const errors: string[] = [];
  const worker = async () => {
    for (let next; (next = queue.shift());) await work(next).catch((error) => errors.push(messageOf(error)));
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, worker));
  if (errors.length) throw new Error(errors.join("\n"));
}

interface Props {
  instances: Instance[];
  /**
   * Which actions are buttons. The others are in a menu, and those that apply to no instance are hidden.
   *
   * - "toolbar": all of them, without a menu. Those that apply to no instance are disabled.
   * - "page": Start, or Restart and Stop.
   * - "row": Start or Stop.
   * - "menu": none.
   */
  layout?: "toolbar" | "page" | "row" | "menu";
  /** What the dialogs call the instances together, such as "stack shop". By default, they are named or counted. */
  subject?: string;
  /** The name of the menu's button for screen readers, such as "More actions for web". */
  menuName?: string;
  /** Leave out Delete. */
  keeps?: boolean;
  onDeleted?: () => void;
  /** Instances that include the whole stacks of `instances`. With these, each stack starts and stops in its order. */
  among?: Instance[];
  /** Further items for the menu. */
  children?: ReactNode;
}

/** Start, restart, stop and delete one or more instances. Each action skips the instances to which it does not apply. */
export function PowerActions(props: Props) {
  const { instances, layout = "toolbar", subject, menuName, keeps, onDeleted, among, children } = props;
  const { api, onInstance } = useScope();
  const operable = instances.filter(({ name }) => onInstance("can_update_state", name));
  const deletable = instances.filter(
    (instance) => onInstance("can_delete", instance.name) && (!isActive(instance) || operable.includes(instance)),
  );
  const startable = operable.filter(({ status }) => ["Stopped", "Frozen"].includes(status));
  const describe = (some: Instance[]) =>
    subject ?? (some.length === 1 ? `instance ${some[0].name}` : format.count(some.length, "instance"));
  const names = (some: Instance[]) =>
    instances.length > 1 && <p className="names">{some.map(({ name }) => name).join(", ")}</p>;
  const availability = (some: Instance[]) => ({
    disabled: !some.length,
    hidden: !(layout === "toolbar" ? operable : some).length,
  });
  const change = ({ name }: Instance, action: string, force = false) =>
    call("PUT", api(urls.instances.state(name)), { action, force, timeout: SHUTDOWN_SECONDS });
  const carryOut = (action: string, some: Instance[], force: boolean) =>
    forEach(groupBy(some, among ? stackKeyOf : () => ""), (group) => {
      const [first] = group;
      const stack = among?.filter((other) => first.stack && stackKeyOf(other) === stackKeyOf(first));
      if (stack?.length) return changePower(action, group, stack, force);
      return change(first, action === "start" && first.status === "Frozen" ? "unfreeze" : action, force).catch(
        named(first),
      );
    });
  const remove = async (instance: Instance) => {
    // The server would refuse only after the instance has been killed.
    if (isTrue(instance.expanded_config["security.protection.delete"]))
      throw new Error("The instance is locked against deletion. First remove the lock on its page, under Protection");
    const needsStop = isActive(instance) || isRestarting(instance);
    if (needsStop) await change(instance, "stop", true);
    if (!(needsStop && instance.ephemeral)) await call("DELETE", api(urls.instances.one(instance.name)));
  };
  const shutdown = (label: "Restart" | "Stop", some: Instance[]) => (
    <DialogAction
      label={label}
      icon={label === "Stop" ? Square : RotateCw}
      title={`${label} ${describe(some)}?`}
      {...availability(some)}
      run={({ flag }) => carryOut(label.toLowerCase(), some, flag("force"))}
    >
      {names(some)}
      <Check name="force" label="Kill the processes instead of shutting down cleanly" />
    </DialogAction>
  );
  const start = (
    <Action
      label="Start"
      icon={Play}
      kind={layout === "page" ? "primary" : undefined}
      {...availability(startable)}
      run={() => carryOut("start", startable, false)}
    />
  );
  const restart = shutdown("Restart", operable.filter(isActive));
  const stop = shutdown("Stop", operable.filter(isStoppable));
  const deletion = !keeps && deletable.length > 0 && (
    <DialogAction
      label="Delete"
      icon={Trash2}
      kind="danger"
      title={`Delete ${describe(deletable)}?`}
      done={`Deleted ${describe(deletable)}`}
      run={() => forEach(deletable, (instance) => remove(instance).catch(named(instance))).then(onDeleted)}
    >
      {names(deletable)}
      <p>
        {deletable.some(isActive) && "Running processes are killed. "}All files and snapshots are deleted.{" "}
        {deletable.some(({ ephemeral }) => ephemeral) ? "An ephemeral instance cannot be restored." : <TrashHint />}
      </p>
    </DialogAction>
  );
  return (
    <>
      {layout !== "menu" && start}
      {(layout === "toolbar" || layout === "page") && restart}
      {layout !== "menu" && stop}
      {layout === "toolbar" ? (
        deletion
      ) : (
        <Menu name={menuName}>
          {layout === "menu" && start}
          {layout !== "page" && restart}
          {layout === "menu" && stop}
          {children}
          {deletion}
        </Menu>
      )}
    </>
  );
}
