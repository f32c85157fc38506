import { durationMs } from "@bufbuild/protobuf/wkt";
import type { GetClusterStatusResponse, ListBlockedRangesResponse } from "@malachilog/client/v1/admin_pb";
import type { GetTieringStatusResponse } from "@malachilog/client/v1/tiering_pb";
import { nameBrokers } from "../api/queries";
import { formatAge, formatBytes, formatCount, plural } from "../lib/format";
import { describeCounts } from "./redundancy";

export interface Problem {
  cause: string;
  /** The alert in docs/alerts.md whose runbook applies. */
  alert?: string;
}

export interface Health {
  state: "Healthy" | "Degraded" | "Down";
  problems: Problem[];
}

const brokerFaults: Record<string, [text: string, alert: string]> = {
  storage_failed: ["has a failed disk", "StorageFailed"],
  disk_full: ["has a full disk", "DiskFull"],
  disk_hung: ["has a disk that does not complete writes", "BrokerNotReady"],
  degraded: ["is degraded", "BrokerNotReady"],
  "": ["does not respond", "BrokerDown"],
};

/** Judges the cluster. An Error stands for a status that could not be read, which is never healthy. */
export function assess(
  cluster: GetClusterStatusResponse,
  blocked: ListBlockedRangesResponse | Error | undefined,
  tiering: GetTieringStatusResponse | Error | undefined,
): Health {
  const problems: Problem[] = [];
  const add = (applies: unknown, cause: string, alert?: string): unknown => applies && problems.push({ cause, alert });
  const name = nameBrokers(cluster.brokers);
  for (const b of cluster.brokers) {
    const [fault, alert] = b.alive
      ? (brokerFaults[b.state] ?? [`is in the state ${b.state}`, "BrokerNotReady"])
      : [`is offline${b.absent ? `, and was last seen ${formatAge(durationMs(b.absent))} ago` : ""}`, "BrokerDown"];
    add(!b.alive || b.state !== "serving", `Broker ${name(b.id)} ${fault}.`, alert);
  }

  const alive = new Set(cluster.brokers.filter((b) => b.alive).map((b) => b.id));
  const leaderless = cluster.groups.filter(
    (g) => !g.leader || g.voters.filter((id) => alive.has(id)).length * 2 <= g.voters.length,
  );
  const shards = leaderless.filter((g) => g.vnode >= 0).length;
  add(
    shards,
    `${shards} of ${plural(cluster.vnodes, "metadata shard")} have no leader: their topics are unavailable.`,
    "NoLeader",
  );
  add(
    shards < leaderless.length,
    "The root group has no leader: brokers, policies and users cannot change.",
    "NoLeader",
  );

  const { shortSegments = 0n, shortOpen = 0n, missingBytes = 0n } = cluster.copies ?? {};
  const short = shortSegments + shortOpen;
  const missing = missingBytes > 0 ? `, with ${formatBytes(missingBytes)} of replicas missing` : "";
  add(short, `${plural(short, "segment")} ${short === 1n ? "is" : "are"} under-replicated${missing}.`, "CopiesMissing");

  const improvable = describeCounts(cluster.redundancy?.improvable);
  add(improvable, `Redundancy is being restored for ${improvable}.`, "RedundancyLow");

  if (blocked instanceof Error) add(true, `Blocked ranges could not be checked: ${blocked.message}`);
  else if (blocked) {
    const [first] = blocked.ranges;
    add(
      first,
      `Writes wait in ${plural(blocked.ranges.length, "range")}, such as in ${first?.topic ?? ""}: ${first?.by ?? ""}.`,
      "RangesBlocked",
    );
    const silent = blocked.unansweredVnodes.length;
    add(silent && !shards, `${plural(silent, "metadata shard")} did not report blocked ranges.`, "NoLeader");
  }

  if (tiering instanceof Error) add(true, `Tiered storage could not be checked: ${tiering.message}`);
  else if (tiering) {
    for (const bucket of tiering.buckets) {
      const fault = bucket.failing || bucket.readFault || bucket.fault;
      add(fault, `The bucket ${bucket.url} has a problem: ${fault}`, "BucketFails");
    }
    add(
      tiering.missingObjects,
      `Objects missing from the bucket: ${formatCount(tiering.missingObjects)}.`,
      "ObjectsMissing",
    );
    add(tiering.clock, `A broker's clock is wrong: ${tiering.clock}`, "ClockWrong");
    add(tiering.paused, "Uploads, eviction and retention are paused. Run `malachi tiering resume`.");
  }

  const isDown = shards >= cluster.vnodes || !cluster.brokers.some((b) => b.state === "serving");
  return { state: isDown ? "Down" : problems.length > 0 ? "Degraded" : "Healthy", problems };
}
