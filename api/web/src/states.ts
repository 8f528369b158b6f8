/** The words and colours for states. The API has several words for some states, and the UI shows one. */

export type Tone = "good" | "warn" | "bad" | "neutral";

const SYNONYMS = new Map(
  Object.entries({
    Created: "Ready",
    Success: "Done",
    Good: "OK",
    Errored: "Failed",
    Failure: "Failed",
    // LXD's status for an instance whose member does not respond.
    Error: "Unreachable",
  }),
);

const TONES: Record<Exclude<Tone, "neutral">, string[]> = {
  good: ["Running", "Ready", "Online", "Done", "Protected", "Healthy", "Moves", "Moves live", "OK", "Verified"],
  warn: [
    "Frozen",
    "Starting",
    "Evacuated",
    "Pending",
    "Blocked",
    "Degraded",
    "Failing over",
    "Cancelled",
    "Moderate",
    "Moving",
    "Stops",
    "Unscheduled",
    "Suspect",
    "Needs attention",
    "No redundancy",
    "Not set up",
    "Incomplete",
  ],
  bad: [
    "Unreachable",
    "Offline",
    "Failing",
    "Failed",
    "Unprotected",
    "Unavailable",
    "High",
    "Down",
    "Restarting",
    "Unhealthy",
    "Cannot move",
    "Overdue",
    "Missing",
    "Damaged",
    "At risk",
  ],
};

/** Return the word that the UI shows for a state of the API. */
export function wordFor(state: string): string {
  const capitalized = state.charAt(0).toUpperCase() + state.slice(1);
  return SYNONYMS.get(capitalized) ?? capitalized;
}

/** Return the colour of a state of the API. */
export function toneOf(state: string): Tone {
  const word = wordFor(state);
  return (["good", "warn", "bad"] as const).find((tone) => TONES[tone].includes(word)) ?? "neutral";
}

/** Return the first row whose status has the most alarming colour. */
export function worstOf<T extends { status: string }>(rows: T[]): T {
  const rank = (row: T) => ["bad", "warn", "neutral", "good"].indexOf(toneOf(row.status));
  return rows.toSorted((a, b) => rank(a) - rank(b))[0];
}
