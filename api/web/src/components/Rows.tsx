/** A form for a list of small objects, such as the rules of an ACL or the ports of a forward. */

import { Input, ListInput, Select } from "./basics";

type Row = Record<string, unknown>;

export interface RowField {
  name: string;
  label: string;
  /** The choices. A new row has the first. */
  options?: string[];
  isList?: boolean;
  placeholder?: string;
  /** Whether the field applies to a row. It is also shown while it has a value. */
  when?: (row: Row) => boolean;
}

interface Props {
  /** What a row is, such as "Ingress rule". */
  noun: string;
  fields: RowField[];
  /** The rows. It can be anything after an edit as YAML. */
  value: unknown;
  onChange: (rows: Row[]) => void;
}

export function Rows({ noun, fields, value, onChange }: Props) {
  const rows: Row[] = Array.isArray(value) ? value.map((row) => ({ ...row })) : [];
  const fresh = Object.fromEntries(fields.flatMap(({ name, options }) => (options ? [[name, options[0]]] : [])));
  const set = (changed: Row, name: string, to: unknown) =>
    onChange(rows.map((row) => (row === changed ? { ...row, [name]: to } : row)));
  return (
    <>
      {rows.map((row, index) => (
        <fieldset key={index} className="card">
          <legend>{`${noun} ${index + 1}`}</legend>
          <div className="fields">
            {fields
              .filter((field) => row[field.name] || (field.when?.(row) ?? true))
              .map((field) => (
                <Cell key={field.name} field={field} value={row[field.name]} set={(to) => set(row, field.name, to)} />
              ))}
          </div>
          <button
            type="button"
            aria-label={`Remove ${noun.toLowerCase()} ${index + 1}`}
            onClick={() => onChange(rows.filter((other) => other !== row))}
          >
            Remove
          </button>
        </fieldset>
      ))}
      <button type="button" onClick={() => onChange([...rows, fresh])}>
        Add {noun.toLowerCase()}
      </button>
    </>
  );
}

function Cell({ field, value, set }: { field: RowField; value: unknown; set: (value: unknown) => void }) {
  const { label, options, placeholder } = field;
  if (field.isList) return <ListInput label={label} value={value} onChange={set} />;
  const onChange = (event: { target: { value: string } }) => set(event.target.value);
  const props = { label, value: String(value ?? ""), onChange };
  if (!options) return <Input {...props} placeholder={placeholder} />;
  return <Select {...props} options={options.map((option) => [option, option || "any"])} />;
}
