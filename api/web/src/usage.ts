/** Figures that follow from the state of an instance, and from its history. */

import type { Instance, InstanceState, UsageHistory, UsageSample } from "./api/types";

const nicsOf = (state?: InstanceState) =>
  Object.entries(state?.network ?? {}).flatMap(([name, nic]) => (name === "lo" ? [] : [nic]));

export const addressesOf = (state?: InstanceState) =>
  nicsOf(state).flatMap((nic) => nic.addresses.filter(({ scope }) => scope === "global").map(({ address }) => address));

/** Return an instance's endpoints with their texts. Only its state has the addresses that it has got by DHCP. */
export const endpointsOf = ({ endpoints }: Pick<Instance, "endpoints">, state?: InstanceState) =>
  (endpoints ?? []).map((endpoint) => {
    const nic = endpoint.address ? undefined : state?.network?.[endpoint.interface];
    const leased = nic?.addresses.filter(({ scope }) => scope === "global").map(({ address }) => address);
    return { ...endpoint, text: leased?.join(", ") || endpoint.description };
  });

/** Return the average usage between two states. */
export function usageBetween(old: InstanceState, now: InstanceState, seconds: number): Omit<UsageSample, "time"> {
  const rate = (read: (state: InstanceState) => number) => Math.max(read(now) - read(old), 0) / seconds;
  const traffic = (counter: "bytes_received" | "bytes_sent") =>
    rate((state) => nicsOf(state).reduce((sum, nic) => sum + nic.counters[counter], 0));
  return {
    cpu: rate((state) => state.cpu.usage / 1e9),
    memory: now.memory.usage,
    received: traffic("bytes_received"),
    sent: traffic("bytes_sent"),
  };
}

/** Return the samples with an empty one in each gap, so that a chart draws no line across it. */
export function withGaps({ samples, step }: UsageHistory): (Partial<UsageSample> & { time: number })[] {
  return samples.flatMap((sample, index) =>
    samples[index + 1]?.time > sample.time + step ? [sample, { time: sample.time + step }] : [sample],
  );
}
