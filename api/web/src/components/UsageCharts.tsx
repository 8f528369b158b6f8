import { Suspense, lazy, useState } from "react";
import { query } from "../api/client";
import { type Reading, useApi } from "../api/live";
import type { InstanceState, UsageHistory, UsageSample } from "../api/types";
import * as format from "../format";
import { usageBetween, withGaps } from "../usage";
import { Empty, Load, Section } from "./basics";

const Chart = lazy(() => import("./Chart"));
export const LIVE_SECONDS = 120;
const byteRate = (value: number) => `${format.bytes(value)}/s`;

function liveHistory(readings: Reading<InstanceState>[]): UsageHistory {
  const samples = readings.slice(1).map(({ at, data }, index) => ({
    time: at,
    ...usageBetween(readings[index].data, data, at - readings[index].at),
  }));
  const end = readings.at(-1)?.at ?? Date.now() / 1000;
  return { start: end - LIVE_SECONDS, end, step: LIVE_SECONDS / 4, samples };
}

/** The charts of the usage history at `url`. With `live` readings, also those of the last two minutes. */
export function UsageCharts({
  title = "Usage",
  url,
  live,
}: {
  title?: string;
  url: string;
  live?: Reading<InstanceState>[];
}) {
  const [chosen, choose] = useState("");
  const period = chosen && chosen !== "live" ? chosen : "hour";
  const stored = useApi<UsageHistory>(query(url, { period }), 60);
  const isNew = stored.data && stored.data.samples.length < 2;
  const isLive = live && (chosen ? chosen === "live" : isNew);
  const choice = (
    <select aria-label="Period" value={isLive ? "live" : period} onChange={(event) => choose(event.target.value)}>
      {live && <option value="live">Live</option>}
      {["hour", "day", "week"].map((name) => (
        <option key={name} value={name}>
          Last {name}
        </option>
      ))}
    </select>
  );
  const empty = (
    <Empty title={`Nothing was recorded in the last ${period}`}>
      The first figures appear a few minutes after the start.
    </Empty>
  );
  return (
    <Section title={title} actions={choice}>
      {isLive ? (
        <Charts history={liveHistory(live)} />
      ) : (
        <Load from={stored}>{(history) => (history.samples.length ? <Charts history={history} /> : empty)}</Load>
      )}
    </Section>
  );
}

function Charts({ history }: { history: UsageHistory }) {
  const samples = withGaps(history);
  const of = (field: keyof UsageSample) => samples.map((sample) => sample[field] ?? null);
  const axis = { times: samples.map(({ time }) => time), start: history.start, end: history.end };
  return (
    <div className="grid">
      <Suspense>
        <Chart
          {...axis}
          title="CPU (one core is 100%)"
          series={{ used: of("cpu") }}
          format={format.percent}
          minTop={0.1}
        />
        <Chart
          {...axis}
          title="Memory"
          series={{ used: of("memory") }}
          format={format.bytes}
          minTop={2 ** 20}
          isBytes
        />
        <Chart
          {...axis}
          title="Network"
          series={{ in: of("received"), out: of("sent") }}
          format={byteRate}
          minTop={1024}
          isBytes
        />
      </Suspense>
    </div>
  );
}
