/** The compact cards of an instance's overview. */

import type { LucideIcon } from "lucide-react";
import type { ReactNode } from "react";
import "./instance.css";

interface PanelProps {
  title: string;
  icon: LucideIcon;
  actions?: ReactNode;
  children: ReactNode;
}

export function Panel({ title, icon: Icon, actions, children }: PanelProps) {
  return (
    <section className="card instance-panel">
      <div className="heading">
        <h2>
          <Icon />
          {title}
        </h2>
        {actions}
      </div>
      {children}
    </section>
  );
}

export type Detail = [label: string, value: ReactNode, actions?: ReactNode];

/** Labels with their values, one in each row. Those without a value are left out, and `empty` stands for all. */
export function Details({ items, empty }: { items: Detail[]; empty?: string }) {
  const shown = items.filter(([, value]) => value);
  if (!shown.length) return <p className="muted">{empty}</p>;
  return (
    <dl className="details">
      {shown.map(([label, value, actions]) => (
        <div key={label}>
          <dt>{label}</dt>
          <dd>
            <div>{value}</div>
            {actions}
          </dd>
        </div>
      ))}
    </dl>
  );
}

/** Return a value with a remark in small print below it, or nothing if there is no value. */
export const withNote = (value: ReactNode, note: ReactNode) =>
  value && (
    <>
      {value} {note && <small className="subtitle">{note}</small>}
    </>
  );
