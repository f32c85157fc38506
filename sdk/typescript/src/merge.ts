import type { Client } from "./client.js";
import { AdminService, Range_State } from "./gen/malachi/v1/admin_pb.js";
import { GroupService } from "./gen/malachi/v1/group_pb.js";
import { sleep } from "./wait.js";

/**
 * Waits, for at most ten sessions, until a group has no position in a retired range or no members.
 */
export async function awaitMerge(
  client: Client,
  group: { topic: string; group: string },
  sessionMs: number,
  signal: AbortSignal,
): Promise<void> {
  const deadline = performance.now() + 10 * sessionMs;
  while (performance.now() < deadline && !signal.aborted) {
    await sleep((sessionMs / 8) * (1 + Math.random()), signal);
    if (await hasPassedMerge(client, group, signal).catch(() => false)) return;
  }
}

async function hasPassedMerge(
  client: Client,
  group: { topic: string; group: string },
  signal: AbortSignal,
): Promise<boolean> {
  const options = { signal, timeoutMs: client.connection.requestTimeoutMs };
  const { members, positions } = await client.service(GroupService).describeGroup(group, options);
  if (members.length === 0) return true;
  const held = new Set(positions.map(({ range }) => range));
  let pageToken = "";
  do {
    const request = { name: group.topic, page: { pageSize: 1000, pageToken } };
    const { ranges, nextPageToken } = await client.service(AdminService).describeTopic(request, options);
    if (ranges.some(({ id, state }) => state !== Range_State.ACTIVE && held.has(id))) return false;
    pageToken = nextPageToken;
  } while (pageToken);
  return true;
}
