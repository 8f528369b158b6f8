/** Buttons that send requests, with their dialogs and their feedback. */

import * as RadixDialog from "@radix-ui/react-dialog";
import { Trash2, X } from "lucide-react";
import { type FormEvent, type ReactNode, useEffect, useRef, useState, useSyncExternalStore } from "react";
import { messageOf, refresh } from "../api/live";
import { useRetention } from "../context";
import { period } from "../format";
import { OutsideMenu, Trigger, type TriggerProps } from "./Menu";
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

const dismiss = (id: number) => setToasts(toasts.filter((toast) => toast.id !== id));

/** Report an outcome. A warning or failure stays until it is dismissed. */
export function notify(kind: Toast["kind"], text: string): void {
  const id = ++lastId;
  setToasts([...toasts.filter((toast) => toast.text !== text).slice(-3), { id, kind, text }]);
  if (kind === "good") setTimeout(() => dismiss(id), 4000);
}

export function Toasts() {
  return (
    <div className="toasts" role="status" aria-live="polite">
      {useSyncExternalStore(subscribe, () => toasts).map(({ id, kind, text }) => (
        <div key={id} className={`notice ${kind}`}>
          <span>{text}</span>
          <button aria-label="Dismiss" onClick={() => dismiss(id)}>
            <X />
          </button>
        </div>
      ))}
    </div>
  );
}

function useIsMounted() {
  const isMounted = useRef(false);
  useEffect(() => {
    isMounted.current = true;
    return () => void (isMounted.current = false);
  }, []);
  return isMounted;
}

/** Track one request at a time. `run` resolves to whether it succeeded. If the user has left, a failure is a toast. */
export function useRequest() {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState("");
  const isShown = useIsMounted();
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

interface ActionProps extends TriggerProps {
  /** The message after a success. */
  done?: string;
}

/** A button, or an item of a `Menu`, that sends a request at once. */
export function Action({ done, run, ...look }: ActionProps & { run: () => Promise<unknown> }) {
  const request = useRequest();
  const work = () =>
    run().catch((error) => {
      notify("bad", messageOf(error));
      throw error;
    });
  return <Trigger {...look} isBusy={request.isBusy} onSelect={() => void request.run(work, done)} />;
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
  /**
   * Sends the request. If `result` is given, the dialog then shows what `result` renders for the response, if anything.
   */
  run: (values: Values) => Promise<unknown>;
  result?: (value: never, close: () => void) => ReactNode;
  children: ReactNode;
}

/** Like `Action`, but first opens a dialog with a question or a form. A failure is shown there, and keeps the input. */
export function DialogAction(props: DialogProps) {
  const [isOpen, setOpen] = useState(false);
  return (
    <>
      <Trigger {...props} onSelect={() => setOpen(true)} />
      {isOpen && <FormDialog {...props} onClose={() => setOpen(false)} />}
    </>
  );
}

/** The dialog of a `DialogAction`, which is open while it is rendered. */
export function FormDialog(props: DialogProps & { onClose: () => void }) {
  const { title, label, submit, kind, done, run, result, children, onClose } = props;
  const request = useRequest();
  // A title that counts objects would change while the request works through them.
  const [heading] = useState(title);
  const [shown, setShown] = useState<ReactNode>(null);
  // The request may end after the user has closed this dialog and opened the next one.
  const isOpen = useIsMounted();
  const close = () => void (isOpen.current && onClose());

  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    event.stopPropagation(); // React would pass the event on to a form around the dialog's button.
    const form = new FormData(event.currentTarget);
    const values = {
      form,
      text: (name: string) => String(form.get(name) ?? "").trim(),
      flag: (name: string) => form.has(name),
    };
    void request.run(async () => {
      const value = await run(values);
      const outcome = result?.(value as never, close);
      if (outcome) setShown(outcome);
      else close();
    }, done);
  };

  return (
    <Dialog keepsInput onClose={close}>
      <form onSubmit={onSubmit}>
        <RadixDialog.Title>{heading}</RadixDialog.Title>
        <div className="stack">{shown ?? children}</div>
        {request.error && <Notice kind="bad">{request.error}</Notice>}
        <div className="row end">
          <button type="button" onClick={close}>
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
    </Dialog>
  );
}

interface FrameProps {
  className?: string;
  /** A click beside the dialog does not close it, because the user would lose what they have typed. */
  keepsInput?: boolean;
  onClose: () => void;
  children: ReactNode;
}

/** A modal dialog, which is open while it is rendered. */
function Dialog({ className = "", keepsInput, onClose, children }: FrameProps) {
  const [opener] = useState(document.activeElement as HTMLElement | null);
  return (
    <RadixDialog.Root open onOpenChange={onClose}>
      <RadixDialog.Portal>
        <RadixDialog.Overlay className="backdrop">
          <RadixDialog.Content
            className={`dialog ${className}`}
            aria-describedby={undefined}
            onInteractOutside={(event) => keepsInput && event.preventDefault()}
            onCloseAutoFocus={() => opener?.focus()}
          >
            <OutsideMenu>{children}</OutsideMenu>
          </RadixDialog.Content>
        </RadixDialog.Overlay>
      </RadixDialog.Portal>
    </RadixDialog.Root>
  );
}

/** A dialog without a form, which is open while it is rendered. A click beside it closes it. */
export function Overlay({ label, children, ...frame }: FrameProps & { label: string }) {
  return (
    <Dialog {...frame}>
      <RadixDialog.Title asChild>
        <span className="hidden">{label}</span>
      </RadixDialog.Title>
      <div className="stack">{children}</div>
    </Dialog>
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
  return retention ? `This can be undone from the trash for up to ${period(retention)}.` : "This cannot be undone.";
}

export function Delete({ noun, name, run, usesTrash, children }: DeleteProps) {
  return (
    <DialogAction
      label="Delete"
      name={`Delete ${noun} ${name}`}
      icon={Trash2}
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
