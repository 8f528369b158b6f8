/** A button that opens a menu of the less likely actions. */

import * as Dropdown from "@radix-ui/react-dropdown-menu";
import { Ellipsis, type LucideIcon } from "lucide-react";
import { type ReactNode, createContext, useContext, useId, useLayoutEffect, useRef, useState } from "react";

/** How an action looks, as a button or as an item of a menu. */
export interface TriggerProps {
  label: string;
  /** The name of the button for screen readers, where several buttons have the same label. */
  name?: string;
  icon?: LucideIcon;
  kind?: "primary" | "danger";
  disabled?: boolean;
  /** Show no button and no item. Unlike leaving the action out, this keeps its dialog open. */
  hidden?: boolean;
}

interface Item extends TriggerProps {
  select: () => void;
}

type Items = ReadonlyMap<string, Item>;

const MenuContext = createContext<((change: (items: Items) => Items) => void) | null>(null);

interface MenuProps {
  /** The name of the button for screen readers, such as "More actions for web". */
  name?: string;
  /** What the button shows. By default, it shows three dots. */
  face?: ReactNode;
  children: ReactNode;
}

/**
 * Show each `Action`, `DialogAction` and `Trigger` among the children, at any depth, as an item of a menu.
 *
 * The children stay mounted outside of the popup, so that a dialog or a request outlasts the closing of the menu.
 * Dangerous items come last. A menu without items shows nothing.
 */
export function Menu({ name = "More actions", face, children }: MenuProps) {
  const [items, setItems] = useState<Items>(new Map());
  const sorted = [...items]
    .filter(([, item]) => !item.hidden)
    .sort(([, a], [, b]) => Number(a.kind === "danger") - Number(b.kind === "danger"));
  const button = useRef<HTMLButtonElement>(null);
  return (
    <>
      {sorted.length > 0 && (
        <Dropdown.Root modal={false}>
          <Dropdown.Trigger ref={button} className={face ? undefined : "icon"} aria-label={name}>
            {face ?? <Ellipsis />}
          </Dropdown.Trigger>
          <Dropdown.Content className="popup" align="end" sideOffset={4} collisionPadding={8}>
            {sorted.map(([id, { label, icon: Icon, kind, disabled, select }]) => (
              <Dropdown.Item
                key={id}
                className={kind === "danger" ? "danger" : undefined}
                disabled={disabled}
                onSelect={() => {
                  button.current?.focus(); // A dialog returns the focus to where it was, and the item is then gone.
                  select();
                }}
              >
                {Icon ? <Icon /> : <span className="no-icon" />}
                {label}
              </Dropdown.Item>
            ))}
          </Dropdown.Content>
        </Dropdown.Root>
      )}
      <MenuContext value={setItems}>{children}</MenuContext>
    </>
  );
}

/** Render the actions among the children as buttons again, as the content of a dialog needs. */
export function OutsideMenu({ children }: { children: ReactNode }) {
  return <MenuContext value={null}>{children}</MenuContext>;
}

/** A button, or an item if it is inside a `Menu`. */
export function Trigger(props: TriggerProps & { isBusy?: boolean; onSelect: () => void }) {
  const { label, name, icon: Icon, kind, hidden, isBusy, onSelect } = props;
  const disabled = props.disabled || isBusy;
  const setItems = useContext(MenuContext);
  const id = useId();
  const latest = useRef(onSelect);
  useLayoutEffect(() => {
    latest.current = onSelect;
  });
  useLayoutEffect(() => {
    setItems?.((items) =>
      new Map(items).set(id, { label, icon: Icon, kind, disabled, hidden, select: () => latest.current() }),
    );
  }, [setItems, id, label, Icon, kind, disabled, hidden]);
  // This is apart from the update above, so that a changed item keeps its place.
  useLayoutEffect(() => () => setItems?.((items) => new Map([...items].filter(([key]) => key !== id))), [setItems, id]);
  if (setItems || hidden) return null;
  return (
    <button type="button" className={kind} aria-label={name} aria-busy={isBusy} disabled={disabled} onClick={onSelect}>
      {Icon && !isBusy && <Icon />}
      {label}
    </button>
  );
}
