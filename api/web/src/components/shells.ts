/** The terminals that stay connected while other pages are shown. This does not load xterm.js. */

import { useSyncExternalStore } from "react";
import { ENDED } from "./useConnection";

export interface Session {
  project: string;
  name: string;
  element: HTMLElement;
  /** The component that shows it at the moment. */
  view?: { setEnded: (reason: string) => void; leave: () => void };
  focus: () => void;
  /** Disconnects, and discards the screen. */
  close: () => void;
}

let shells: Session[] = [];
const listeners = new Set<() => void>();

function setShells(next: Session[]): void {
  shells = next;
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

export const useShells = () => useSyncExternalStore(subscribe, () => shells);
export const keepShell = (session: Session) => setShells([...shells, session]);
export const findShell = (project: string, name: string) =>
  shells.find((shell) => shell.project === project && shell.name === name);

/** Forget a session that has ended. Its last output stays for as long as it is shown. */
export function endSession(session: Session, reason: string): void {
  setShells(shells.filter((shell) => shell !== session));
  if (session.view) session.view.setEnded(reason);
  else session.close();
}

export function closeShell(session: Session): void {
  endSession(session, ENDED);
  session.close();
}

export const closeShells = () => shells.forEach(closeShell);
