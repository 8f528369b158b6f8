import { useEffect, useRef, useState } from "react";
import UPlot from "uplot";
import "uplot/dist/uPlot.min.css";

interface Props {
  title: string;
  /** Unix times in seconds. */
  times: number[];
  start: number;
  end: number;
  series: Record<string, (number | null)[]>;
  /** Must not change between renders. */
  format: (value: number) => string;
  /** The lowest top of the scale, so that noise looks flat. */
  minTop: number;
  /** Puts the ticks at round numbers of KiB, MiB and so on. */
  isBytes?: boolean;
}

const COLORS = ["#3b76f0", "#d9730d"];
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const HEIGHT = 150;

function tickText(time: number, step: number): string {
  const style: Intl.DateTimeFormatOptions =
    step >= 86_400 ? { weekday: "short" } : { timeStyle: step < 60 ? "medium" : "short", hourCycle: "h23" };
  return new Date(1000 * time).toLocaleString(undefined, style);
}

/** A line chart over time. Its caption has the values under the pointer, or the latest. */
export default function Chart({ title, times, start, end, series, format, minTop, isBytes }: Props) {
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<UPlot>(null);
  const [pointed, setPointed] = useState<number | null>();
  const names = Object.keys(series);

  useEffect(() => {
    const parent = element.current!;
    const axis = {
      stroke: () => getComputedStyle(parent).color,
      grid: { stroke: "#8882", width: 1 },
      ticks: { show: false },
    };
    const created = new UPlot(
      {
        width: parent.clientWidth,
        height: HEIGHT,
        legend: { show: false },
        cursor: { y: false, drag: { x: false } },
        hooks: { setCursor: [({ cursor }) => setPointed(cursor.idx)] },
        scales: {
          x: { range: (_plot, low, high) => [low, high] },
          y: { range: (_plot, _low, high) => [0, Math.max(1.15 * (high ?? 0), minTop)] },
        },
        axes: [
          {
            ...axis,
            size: 28,
            space: 60,
            values: (_plot, ticks, _axis, _space, step) => ticks.map((tick) => tickText(tick, step)),
          },
          { ...axis, size: 78, ...(isBytes && { incrs: POWERS_OF_TWO }), values: (_plot, ticks) => ticks.map(format) },
        ],
        series: [
          {},
          ...COLORS.slice(0, names.length).map((color) => ({
            stroke: color,
            fill: `${color}22`,
            width: 2,
            // A single sample makes no line.
            points: { show: ({ data }: UPlot) => data[0].length === 1 },
          })),
        ],
      },
      [[], [], []],
      parent,
    );
    plot.current = created;
    const observer = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    observer.observe(parent);
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [format, minTop, isBytes, names.length]);

  useEffect(() => {
    plot.current?.setData([times, ...Object.values(series)], false);
    plot.current?.setScale("x", { min: start, max: end });
  }, [times, series, start, end]);
  const shown = pointed ?? times.length - 1;

  return (
    <figure className="card chart">
      <figcaption>
        <strong>{title}</strong>
        {names.map((name, index) => (
          <span key={name} className={`series-${index}`}>
            {name} {typeof series[name][shown] === "number" ? format(series[name][shown]) : "…"}
          </span>
        ))}
      </figcaption>
      <div ref={element} className="muted" aria-hidden />
    </figure>
  );
}
