/** Buttons that send requests, with their dialogs and their feedback. */

import { type FormEvent, type ReactNode, useEffect, useId, useRef, useState, useSyncExternalStore } from "react";
import { messageOf, refresh } from "../api/live";
import { useRetention } from "../context";
import { Notice } from "./basics";

interface Toast {
  id: number;
  kind: "good" | "warn" | "bad";
  text: string;
}

let toasts: Toast[] = [];
let lastId = 0;
const listeners = new Set<() => void>();

function setToasts(next: Toast[]): void {
  toasts = next;
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

const dismiss = (id: number) => setToasts(toasts.filter((one) => one.id !== id));

/** Report an outcome. A warning or failure stays until it is dismissed. */
export function notify(kind: Toast["kind"], text: string): void {
  const id = ++lastId;
  setToasts([...toasts.filter((one) => one.text !== text).slice(-3), { id, kind, text }]);
  if (kind === "good") setTimeout(() => dismiss(id), 4000);
}

export function Toasts() {
  return (
    <div className="toasts" role="status">
      {useSyncExternalStore(subscribe, () => toasts).map(({ id, kind, text }) => (
        <div key={id} className={`notice ${kind}`}>
          <span>{text}</span>
          <button aria-label="Dismiss" onClick={() => dismiss(id)}>
            ×
          </button>
        </div>
      ))}
    </div>
  );
}

/** Track one request at a time. `run` resolves to whether it succeeded. If the user has left, a failure is a toast. */
export function useRequest() {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const isShown = useRef(false);
  useEffect(() => {
    isShown.current = true;
    return () => void (isShown.current = false);
  }, []);
  const run = async (work: () => Promise<unknown>, done?: string): Promise<boolean> => {
    setBusy(true);
    setError("");
    try {
      await work();
      if (done) notify("good", done);
      return true;
    } catch (failure) {
      if (isShown.current) setError(messageOf(failure));
      else notify("bad", messageOf(failure));
      return false;
    } finally {
      setBusy(false);
      refresh("/");
    }
  };
  return { isBusy, error, run };
}

interface ActionProps {
  label: string;
  /** The name for screen readers, where several buttons have the same label. */
  name?: string;
  kind?: "primary" | "danger";
  disabled?: boolean;
  /** The message after a success. */
  done?: string;
}

/** A button that sends a request at once. */
export function Action({ label, name, kind, disabled, done, run }: ActionProps & { run: () => Promise<unknown> }) {
  const request = useRequest();
  const work = () =>
    run().catch((error) => {
      notify("bad", messageOf(error));
      throw error;
    });
  return (
    <button
      type="button"
      className={kind}
      aria-label={name}
      aria-busy={request.isBusy}
      disabled={disabled || request.isBusy}
      onClick={() => void request.run(work, done)}
    >
      {label}
    </button>
  );
}

/** The values of a dialog's form, by the names of its fields. */
export interface Values {
  text: (name: string) => string;
  flag: (name: string) => boolean;
  form: FormData;
}

interface DialogProps extends ActionProps {
  title: string;
  /** The label of the button that confirms. By default, it is `label`. */
  submit?: string;
  /** Sends the request. If `result` is given, it then shows what this returned, unless that gives nothing. */
  run: (values: Values) => Promise<unknown>;
  result?: (value: never, close: () => void) => ReactNode;
  children: ReactNode;
}

/** A button that first opens a dialog, with a question or a form. A failure is shown there, and keeps the input. */
export function DialogAction(props: DialogProps) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <button className={props.kind} aria-label={props.name} disabled={props.disabled} onClick={() => setOpen(true)}>
        {props.label}
      </button>
      {isOpen && <Dialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

function Dialog({
  title,
  label,
  submit,
  kind,
  done,
  run,
  result,
  children,
  onClose,
}: DialogProps & { onClose: () => void }) {
  const dialog = useRef<HTMLDialogElement>(null);
  const id = useId();
  const request = useRequest();
  // A title that counts objects would change while the request works through them.
  const [heading] = useState(title);
  const [shown, setShown] = useState<ReactNode>(null);
  useEffect(() => dialog.current?.showModal(), []);

  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    const values = {
      form,
      text: (name: string) => String(form.get(name) ?? "").trim(),
      flag: (name: string) => form.has(name),
    };
    void request.run(async () => {
      const value = await run(values);
      const close = () => dialog.current?.close();
      const outcome = result?.(value as never, close);
      if (outcome) setShown(outcome);
      else close();
    }, done);
  };

  return (
    <dialog ref={dialog} aria-labelledby={id} onClose={onClose}>
      <form onSubmit={onSubmit}>
        <h2 id={id}>{heading}</h2>
        <div className="stack">{shown ?? children}</div>
        {request.error && <Notice kind="bad">{request.error}</Notice>}
        <div className="row end">
          <button type="button" onClick={() => dialog.current?.close()}>
            {shown || request.isBusy ? "Close" : "Cancel"}
          </button>
          {!shown && (
            <button
              className={kind === "danger" ? "danger solid" : "primary"}
              aria-busy={request.isBusy}
              disabled={request.isBusy}
            >
              {submit ?? label}
            </button>
          )}
        </div>
      </form>
    </dialog>
  );
}

/** A dialog without a form, which is open while it is rendered. A click beside it closes it. */
export function Overlay({
  label,
  className,
  onClose,
  children,
}: {
  label: string;
  className: string;
  onClose: () => void;
  children: ReactNode;
}) {
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => dialog.current?.showModal(), []);
  return (
    <dialog
      ref={dialog}
      className={`overlay ${className}`}
      aria-label={label}
      onClose={(event) => event.target === dialog.current && onClose()}
      onClick={(event) => event.target === dialog.current && dialog.current.close()}
    >
      <div className="stack">{children}</div>
    </dialog>
  );
}

interface DeleteProps {
  noun: string;
  name: string;
  run: () => Promise<unknown>;
  /** The object may go to the trash. */
  usesTrash?: boolean;
  children?: ReactNode;
}

/** Says whether the deletion of an instance or volume can be undone. */
export function TrashHint() {
  const retention = useRetention();
  if (retention === undefined) return "This cannot be undone, unless the server has a trash.";
  return retention ? `This can be undone from the trash for up to ${retention}.` : "This cannot be undone.";
}

export function Delete({ noun, name, run, usesTrash, children }: DeleteProps) {
  return (
    <DialogAction
      label="Delete"
      name={`Delete ${noun} ${name}`}
      kind="danger"
      title={`Delete ${noun} ${name}?`}
      done={`Deleted ${noun} ${name}`}
      run={run}
    >
      <p>
        {children} {usesTrash ? <TrashHint /> : "This cannot be undone."}
      </p>
    </DialogAction>
  );
}
