/** The building blocks of every page. */

import * as RadixTooltip from "@radix-ui/react-tooltip";
import { ChevronLeft, CircleCheck, Info, type LucideIcon, OctagonAlert, TriangleAlert } from "lucide-react";
import { type ComponentProps, type ReactNode, useEffect, useId, useState } from "react";
import { Link, NavLink } from "react-router-dom";
import { type Loaded, hasStatus } from "../api/live";
import { useScope } from "../context";
import * as format from "../format";
import { toneOf, wordFor } from "../states";

interface PageProps {
  title: string;
  parent?: [label: string, url: string];
  badge?: ReactNode;
  /** A line below the title. */
  subtitle?: ReactNode;
  actions?: ReactNode;
  children: ReactNode;
}

export function Page({ title, parent, badge, subtitle, actions, children }: PageProps) {
  const { link } = useScope();
  useEffect(() => {
    document.title = `${title} · lxd-node`;
  }, [title]);
  return (
    <>
      <header className="page-header">
        <div>
          {parent && (
            <Link className="parent" to={link(parent[1])}>
              <ChevronLeft />
              {parent[0]}
            </Link>
          )}
          <div className="row">
            <h1>{title}</h1>
            {badge}
          </div>
          {subtitle && <p className="muted">{subtitle}</p>}
        </div>
        <div className="row">{actions}</div>
      </header>
      {children}
    </>
  );
}

export function Section({ title, actions, children }: { title: string; actions?: ReactNode; children: ReactNode }) {
  return (
    <section>
      <div className="section-header">
        <h2>{title}</h2>
        <div className="row">{actions}</div>
      </div>
      {children}
    </section>
  );
}

export function Tabs({ base, tabs }: { base: string; tabs: [label: string, suffix: string][] }) {
  const { link } = useScope();
  return (
    <nav className="tabs" aria-label="Sections">
      {tabs.map(([label, suffix]) => (
        <NavLink key={suffix} to={link(base + suffix)} end>
          {label}
        </NavLink>
      ))}
    </nav>
  );
}

export function Empty({ title, icon: Icon, children }: { title: string; icon?: LucideIcon; children?: ReactNode }) {
  return (
    <div className="empty">
      {Icon && <Icon />}
      <strong>{title}</strong>
      {children && <div>{children}</div>}
    </div>
  );
}

const NOTICE_ICONS = { bad: OctagonAlert, warn: TriangleAlert, info: Info, good: CircleCheck };

interface NoticeProps {
  kind: keyof typeof NOTICE_ICONS;
  icon?: LucideIcon;
  children: ReactNode;
}

export function Notice({ kind, icon: Icon = NOTICE_ICONS[kind], children }: NoticeProps) {
  return (
    <div className={`notice ${kind}`} role={kind === "bad" || kind === "warn" ? "alert" : "status"}>
      <Icon />
      <div>{children}</div>
    </div>
  );
}

/** Show `text` while the pointer or the focus is on the child, which must be one element. */
export function Tooltip({ text, children }: { text: ReactNode; children: ReactNode }) {
  return (
    <RadixTooltip.Root>
      <RadixTooltip.Trigger asChild>{children}</RadixTooltip.Trigger>
      <RadixTooltip.Portal>
        <RadixTooltip.Content className="tooltip" sideOffset={4} collisionPadding={8}>
          {text}
        </RadixTooltip.Content>
      </RadixTooltip.Portal>
    </RadixTooltip.Root>
  );
}

/** Return the present time in milliseconds, and render again every so many `seconds`. */
export function useNow(seconds: number): number {
  const [now, setNow] = useState(Date.now);
  useEffect(() => {
    const timer = setInterval(() => setNow(Date.now()), 1000 * seconds);
    return () => clearInterval(timer);
  }, [seconds]);
  return now;
}

/** Show a time of the API as "5 minutes ago", with the local date and time in a tooltip. */
export function Ago({ time }: { time: string | null | undefined }) {
  const now = useNow(10);
  if (!time || !format.time(time)) return null;
  return (
    <Tooltip text={format.time(time)}>
      <time dateTime={time} className="figure">
        {format.ago((now - Date.parse(time)) / 1000)}
      </time>
    </Tooltip>
  );
}

/** Show a future time of the API as "in 3 hours", with the local date and time in a tooltip. */
export function Until({ time }: { time: string | null | undefined }) {
  const now = useNow(10);
  if (!time || !format.time(time)) return null;
  const seconds = (Date.parse(time) - now) / 1000;
  return (
    <Tooltip text={format.time(time)}>
      <time dateTime={time} className="figure">
        {seconds > 0 ? `in ${format.duration(seconds)}` : "due"}
      </time>
    </Tooltip>
  );
}

/** Show the result of a request, or that it is loading or has failed. Data that was loaded earlier stays visible. */
export function Load<T>({ from, children }: { from: Loaded<T>; children: (data: T) => ReactNode }) {
  if (hasStatus(from.error, 403)) return <Empty title="Not allowed">{from.error!.message}</Empty>;
  if (from.data !== undefined && !hasStatus(from.error, 404)) return children(from.data);
  if (!from.error) {
    return (
      <div className="skeleton" role="status" aria-label="Loading">
        <div />
        <div />
        <div />
      </div>
    );
  }
  return (
    <div className="empty" role="alert">
      <strong>{hasStatus(from.error, 404) ? "Not found" : "This could not be loaded"}</strong>
      <div>{from.error.message}</div>
      <button type="button" onClick={() => void from.reload()}>
        Try again
      </button>
    </div>
  );
}

/** Show a state of the API, with the word and the colour that `states.ts` has for it. */
export function Badge({ children }: { children: string }) {
  return <span className={`badge state ${toneOf(children)}`}>{wordFor(children)}</span>;
}

export function Meter({ label, fraction, text }: { label: string; fraction?: number; text: string }) {
  return (
    <div className="meter">
      <span>{label}</span>
      <span className="muted">{text}</span>
      {fraction !== undefined && (
        <progress className={fraction > 0.85 ? "bad" : ""} value={Math.min(fraction || 0, 1)} aria-label={label} />
      )}
    </div>
  );
}

export function Facts({ items }: { items: [label: string, value: ReactNode][] }) {
  return (
    <dl className="facts card">
      {items
        .filter(([, value]) => value)
        .map(([label, value]) => (
          <div key={label}>
            <dt>{label}</dt>
            <dd>{value}</dd>
          </div>
        ))}
    </dl>
  );
}

interface FieldProps {
  label: string;
  help?: string;
}

function Labelled({ label, help, children }: FieldProps & { children: (props: object) => ReactNode }) {
  const id = useId();
  return (
    <div className="field">
      <label htmlFor={id}>{label}</label>
      {children({ id, "aria-describedby": help ? `${id}-help` : undefined })}
      {help && <small id={`${id}-help`}>{help}</small>}
    </div>
  );
}

export function Input({ label, help, ...rest }: FieldProps & ComponentProps<"input">) {
  return <Labelled {...{ label, help }}>{(props) => <input autoComplete="off" {...props} {...rest} />}</Labelled>;
}

export function TextArea({ label, help, ...rest }: FieldProps & ComponentProps<"textarea">) {
  return <Labelled {...{ label, help }}>{(props) => <textarea spellCheck={false} {...props} {...rest} />}</Labelled>;
}

type Option = string | [value: string, label: string];

export function Select({
  label,
  help,
  options,
  ...rest
}: FieldProps & { options: Option[] } & ComponentProps<"select">) {
  return (
    <Labelled {...{ label, help }}>
      {(props) => (
        <select {...props} {...rest}>
          {options
            .map((option) => (typeof option === "string" ? [option, option] : option))
            .map(([value, text]) => (
              <option key={value} value={value}>
                {text}
              </option>
            ))}
        </select>
      )}
    </Labelled>
  );
}

export function Check({ label, ...rest }: { label: string } & ComponentProps<"input">) {
  return (
    <label className="check">
      <input type="checkbox" {...rest} /> {label}
    </label>
  );
}

/** Text that is to be copied elsewhere, such as a token. */
export function Copyable({ label, text, rows = 5 }: { label: string; text: string; rows?: number }) {
  return (
    <>
      <TextArea label={label} value={text} rows={rows} readOnly onFocus={(event) => event.target.select()} />
      <button type="button" onClick={() => void navigator.clipboard.writeText(text)}>
        Copy
      </button>
    </>
  );
}

/** An input for a list of names, separated by commas. */
export function ListInput({
  value,
  onChange,
  ...rest
}: FieldProps & { value: unknown; onChange: (names: string[]) => void }) {
  const split = (text: string) =>
    text
      .split(",")
      .map((name) => name.trim())
      .filter(Boolean);
  const [typed, setTyped] = useState("");
  const joined = Array.isArray(value) ? value.join(", ") : "";
  return (
    <Input
      {...rest}
      value={split(typed).join(", ") === joined ? typed : joined}
      onChange={(event) => {
        setTyped(event.target.value);
        onChange(split(event.target.value));
      }}
    />
  );
}
