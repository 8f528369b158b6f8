import { useEffect, useRef } from "react";
import UPlot from "uplot";
import "uplot/dist/uPlot.min.css";

interface Props {
  title: string;
  /** Unix times in seconds. */
  times: number[];
  series: Record<string, number[]>;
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
const WINDOW_SECONDS = 120;

/** A line chart of the last two minutes. */
export default function Chart({ title, times, series, format, minTop, isBytes }: Props) {
  const element = useRef<HTMLDivElement>(null);
  const plot = useRef<UPlot>(null);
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
        cursor: { show: false },
        scales: {
          x: { time: false, range: [-WINDOW_SECONDS, 0] },
          y: { range: (_plot, _low, high) => [0, Math.max(1.15 * (high ?? 0), minTop)] },
        },
        axes: [
          {
            ...axis,
            size: 28,
            incrs: [30, 60],
            values: (_plot, ticks) => ticks.map((tick) => (tick ? `${tick} s` : "now")),
          },
          { ...axis, size: 78, ...(isBytes && { incrs: POWERS_OF_TWO }), values: (_plot, ticks) => ticks.map(format) },
        ],
        series: [
          {},
          ...COLORS.slice(0, names.length).map((color) => ({
            stroke: color,
            fill: `${color}22`,
            width: 2,
            points: { show: false },
          })),
        ],
      },
      [[]],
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

  useEffect(
    () => plot.current?.setData([times.map((time) => time - times.at(-1)!), ...Object.values(series)]),
    [times, series],
  );

  return (
    <figure className="card chart">
      <figcaption>
        <strong>{title}</strong>
        {names.map((name, index) => (
          <span key={name} className={`series-${index}`}>
            {name} {series[name].length ? format(series[name].at(-1)!) : "…"}
          </span>
        ))}
      </figcaption>
      <div ref={element} className="muted" aria-hidden />
    </figure>
  );
}
