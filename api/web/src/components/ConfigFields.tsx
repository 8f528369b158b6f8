/** Labelled fields for the common keys of an object. */

import type { Config } from "../api/types";
import { isTrue } from "../rights";
import { Check, Input, Select } from "./basics";
import { useKeys } from "./keys";

export interface ConfigField {
  key: string;
  label: string;
  help?: string;
  /** What an empty field means. By default, it is the key's default. */
  placeholder?: string;
  options?: [value: string, label: string][];
}

interface Props {
  /** The entity of the keys, as in GET /1.0/metadata/configuration. A field whose key it lacks is left out. */
  entity: string;
  groups: Record<string, ConfigField[]>;
  /** Shows only the keys that have a value for each member ("local"), or only the others. */
  scope?: "local" | "global";
  config?: Config;
  onChange: (config: Config) => void;
}

export function ConfigFields({ entity, groups, scope, config = {}, onChange }: Props) {
  const keys = useKeys(entity);
  const set = (key: string, value: string) => {
    const { [key]: _earlier, ...others } = config;
    onChange(value ? { ...config, [key]: value } : others);
  };
  const control = ({ key, label, help, placeholder, options }: ConfigField) => {
    const preset = keys[key].defaultdesc?.replaceAll("`", "") ?? "";
    if (keys[key].type === "bool") {
      const checked = isTrue(config[key] || preset);
      return <Check key={key} {...{ label, checked }} onChange={() => set(key, String(!checked))} />;
    }
    const props = { label, help, onChange: (event: { target: { value: string } }) => set(key, event.target.value) };
    if (options) return <Select key={key} {...props} options={options} value={config[key] || preset} />;
    const inputMode = keys[key].type === "integer" ? "numeric" : undefined;
    return (
      <Input key={key} {...props} inputMode={inputMode} placeholder={placeholder ?? preset} value={config[key] ?? ""} />
    );
  };
  return Object.entries(groups).map(([title, all]) => {
    const fields = all.filter(({ key }) => keys[key] && (!scope || (keys[key].scope ?? "global") === scope));
    const inputs = fields.filter(({ key }) => keys[key].type !== "bool");
    return (
      fields.length > 0 && (
        <fieldset key={title} className="card stack">
          <legend>{title}</legend>
          {inputs.length > 0 && <div className="columns pairs">{inputs.map(control)}</div>}
          {fields.filter((field) => !inputs.includes(field)).map(control)}
        </fieldset>
      )
    );
  });
}
