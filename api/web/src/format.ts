/** Text for sizes, times and counts. */

export function bytes(count: number): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(count, 1)) / 10), units.length - 1);
  const value = count / 1024 ** power;
  return `${value.toFixed(power && value < 100 ? 1 : 0)} ${units[power]}`;
}

export const percent = (fraction: number) => `${(100 * fraction).toFixed(fraction < 0.1 ? 1 : 0)}%`;

const DATE = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });

/** Format a time of the API, in which the years 1 and 1970 mean "never". */
export function time(text: string | null | undefined): string {
  const date = new Date(text ?? 0);
  return date.getFullYear() > 1970 ? DATE.format(date) : "";
}

/** Return a rounded duration, such as "9 seconds" or "3 hours". */
export function duration(seconds: number): string {
  if (seconds < 120) return count(Math.max(Math.round(seconds), 0), "second");
  if (seconds < 7200) return count(Math.round(seconds / 60), "minute");
  return seconds < 172_800 ? count(Math.round(seconds / 3600), "hour") : count(Math.round(seconds / 86_400), "day");
}

/** Say how long ago something happened. Less than a minute is "just now". */
export function ago(seconds: number): string {
  if (seconds < 60) return "just now";
  return `${seconds < 120 ? "1 minute" : duration(seconds)} ago`;
}

/** Say how old an estimate of disk usage is, as a suffix for the figure. A present value has no time. */
export function estimateAge(measuredAt: string | null | undefined): string {
  return measuredAt ? ` (${ago((Date.now() - Date.parse(measuredAt)) / 1000)})` : "";
}

const UNITS: Record<string, string> = {
  S: "second",
  M: "minute",
  H: "hour",
  d: "day",
  w: "week",
  m: "month",
  y: "year",
};

/** Spell out a period of the API, such as "1w 2d". */
export function period(text: string): string {
  return text.replace(/\b(\d+)([SMHdwmy])\b/g, (_, number, unit) => count(Number(number), UNITS[unit]));
}

/** Put a schedule into words. A cron expression goes by the server's clock, and only a daily one is spelled out. */
export function schedule(text: string): string {
  if (!text) return "Not scheduled";
  if (/^@\w+$/.test(text)) return text[1].toUpperCase() + text.slice(2);
  const [, minute, hour] = text.match(/^(\d+) (\d+) \* \* \*$/) ?? [];
  return hour ? `Daily at ${hour}:${minute.padStart(2, "0")}, server time` : `On the cron schedule ${text}`;
}

export function count(number: number, noun: string): string {
  return `${number} ${noun}${number === 1 ? "" : "s"}`;
}

/** Shorten the fingerprint in a text such as `certificate:FINGERPRINT`. */
export function shorten(text: string): string {
  return text.replace(/\b([0-9a-f]{12})[0-9a-f]{52}\b/, "$1");
}

/** Encode an object as the tokens of `lxc` are. */
export function token(fields: object): string {
  return btoa(String.fromCodePoint(...new TextEncoder().encode(JSON.stringify(fields))));
}
