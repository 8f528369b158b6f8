import { FitAddon } from "@xterm/addon-fit";
import { Terminal as Xterm } from "@xterm/xterm";
import "@xterm/xterm/css/xterm.css";
import { useEffect, useRef } from "react";
import { query, send, socket, start, wait } from "../api/client";
import { messageOf } from "../api/live";
import * as urls from "../api/urls";
import { useScope } from "../context";
import { type Session, endSession, findShell, keepShell } from "./shells";
import { ENDED, useConnection } from "./useConnection";

const SHELL = ["/bin/sh", "-c", "cd; if command -v bash > /dev/null; then exec bash -l; fi; exec sh -l"];

type Kind = "exec" | "console";

/** Connect a new terminal, which appears in `parent`. */
function connect(parent: HTMLElement, project: string, name: string, kind: Kind, force: boolean): Session {
  const terminal = new Xterm({
    fontSize: 14,
    fontFamily: "ui-monospace, Menlo, Consolas, monospace",
    theme: { background: "#11151c" },
  });
  const fit = new FitAddon();
  const element = parent.appendChild(document.createElement("div"));
  const sockets: WebSocket[] = [];
  let isOver = false;
  terminal.loadAddon(fit);
  terminal.open(element);
  fit.fit();
  terminal.attachCustomKeyEventHandler((event) => {
    const isLeaving = event.key === "Escape" && event.shiftKey;
    if (isLeaving) session.view?.leave();
    return !isLeaving;
  });
  const observer = new ResizeObserver(() => element.isConnected && fit.fit());
  observer.observe(element);
  const disconnect = () => sockets.forEach((socket) => socket.close());
  const session: Session = {
    project,
    name,
    element,
    focus: () => terminal.focus(),
    close() {
      if (isOver) return;
      isOver = true;
      observer.disconnect();
      sockets.forEach((socket) => socket.readyState === WebSocket.OPEN && socket.close());
      terminal.dispose();
      element.remove();
    },
  };
  const end = (reason: string) => isOver || endSession(session, reason);

  const open = async () => {
    const url = query(urls.instances.session(name, kind), { project });
    const size = { width: terminal.cols, height: terminal.rows };
    const shell = {
      command: SHELL,
      environment: { TERM: "xterm-256color" },
      interactive: true,
      "wait-for-websocket": true,
    };
    if (kind === "console") terminal.write(new Uint8Array(await (await send("GET", url)).arrayBuffer()));
    if (isOver) return;
    const operation = await start("POST", url, { ...size, ...(kind === "exec" ? shell : { force }) });
    const secrets = operation.metadata!.fds as Record<string, string>;
    const [data, control] = ["0", "control"].map((fd) =>
      socket(query(urls.operations.websocket(operation.id), { secret: secrets[fd], project })),
    );
    sockets.push(data, control);
    data.binaryType = "arraybuffer";
    data.onopen = () => (isOver ? disconnect() : terminal.focus());
    data.onmessage = (message) => typeof message.data !== "string" && terminal.write(new Uint8Array(message.data));
    data.onclose = () => {
      if (isOver) return;
      end(ENDED);
      // Only the operation tells why, for example that another client has the console.
      if (kind === "console") wait(operation.id, project).catch((error) => end(messageOf(error)));
    };
    terminal.onData((text) => data.readyState === WebSocket.OPEN && data.send(new TextEncoder().encode(text)));
    terminal.onResize(({ cols, rows }) => {
      const message = { command: "window-resize", args: { width: String(cols), height: String(rows) } };
      if (control.readyState === WebSocket.OPEN) control.send(JSON.stringify(message));
    });
  };
  open().catch((error) => end(messageOf(error)));

  return session;
}

/** A shell in an instance, which stays connected when the user leaves, or its console, which others may then need. */
export default function Terminal({ name, kind }: { name: string; kind: Kind }) {
  const { project } = useScope();
  const element = useRef<HTMLDivElement>(null);
  const leave = useRef<HTMLParagraphElement>(null);
  const { attempt, setEnded, notice } = useConnection(kind === "console");

  useEffect(() => {
    const kept = kind === "exec" ? findShell(project, name) : undefined;
    const session = kept ?? connect(element.current!, project, name, kind, attempt.force);
    if (kept) {
      element.current!.append(kept.element);
      kept.focus();
    } else if (kind === "exec") keepShell(session);
    session.view = { setEnded, leave: () => leave.current?.focus() };
    setEnded("");
    return () => {
      session.view = undefined;
      if (findShell(project, name) === session) session.element.remove();
      else session.close();
    };
  }, [name, kind, project, attempt, setEnded]);

  return (
    <div className="stack">
      {notice}
      <div className="terminal-frame">
        <div ref={element} />
      </div>
      <p className="muted" ref={leave} tabIndex={-1}>
        {kind === "console" && "Press Enter if there is no prompt. "}Shift+Escape moves the keyboard out of the
        terminal.
      </p>
    </div>
  );
}
