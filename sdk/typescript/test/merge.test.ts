import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { fromBinary } from "@bufbuild/protobuf";
import * as admin from "../src/gen/malachi/v1/admin_pb.js";
import { DescribeGroupResponseSchema } from "../src/gen/malachi/v1/group_pb.js";
import { GroupConsumer } from "../src/index.js";
import { refuse, reply } from "./fake.js";
import { FakeGroup } from "./fakegroup.js";

const sessionMs = 1000;

/** Returns the group of one other member, which has a position in this range. */
const groupAt = (range: string) => reply(DescribeGroupResponseSchema, { members: [{}], positions: [{ range }] });

/**
 * Runs a manual member that keeps a merge waiting until it leaves. `describeGroup` responds to each
 * check after that. Returns the delivered records, and the checks that preceded the next join.
 */
async function stall(
  t: TestContext,
  describeGroup: (checks: number, member: GroupConsumer, clock: { now: number }) => Response,
) {
  const clock = { now: 0 };
  t.mock.method(performance, "now", () => clock.now);
  t.mock.method(Math, "random", () => 0.5); // it leaves at its second stall
  const broker = new FakeGroup();
  let [losses, checks, seen] = [0, 0, ""];
  const options = { commit: "manual", sessionMs, exitAtEnd: true, onLost: () => losses++ } as const;
  const member = new GroupConsumer(broker.client, "t", "g", options);
  broker.commitWanted = true;
  broker.responders.DescribeGroup = () => {
    broker.commitWanted = false;
    return describeGroup(++checks, member, clock);
  };
  broker.responders.DescribeTopic = ({ body }) => {
    const last = fromBinary(admin.DescribeTopicRequestSchema, body).page?.pageToken;
    const { ACTIVE, SEALED } = admin.Range_State;
    const range = last ? { id: "parent", state: SEALED } : { id: "merged", state: ACTIVE };
    return reply(admin.DescribeTopicResponseSchema, { ranges: [range], nextPageToken: last ? "" : "2" });
  };
  for await (const { id } of member) {
    seen += id;
    if (id === "1") clock.now += 2 * sessionMs;
  }
  await member.leave();
  assert.deepEqual([losses, broker.committed], [2, 0]);
  const calls = broker.methods.filter((method) => ["Poll", "Leave", "DescribeGroup"].includes(method)).join(" ");
  assert.match(calls, /^(Poll )+Leave( DescribeGroup)+(( Poll)+ Leave)?$/);
  return { seen, checks };
}

const rejoined = "0123" + "0123" + "0123456789";

test("a manual member that blocks a merge twice leaves until the group has passed it", async (t) => {
  const result = await stall(t, (checks) => groupAt(checks === 1 ? "parent" : "merged"));
  assert.deepEqual(result, { seen: rejoined, checks: 2 });
});

test("a member that has left for a merge returns to an empty group", async (t) => {
  const result = await stall(t, () => reply(DescribeGroupResponseSchema, { positions: [{ range: "parent" }] }));
  assert.deepEqual(result, { seen: rejoined, checks: 1 });
});

test("a member that cannot check a merge returns after ten sessions", async (t) => {
  const result = await stall(t, (_checks, _member, clock) => {
    clock.now += 5 * sessionMs;
    return refuse("permission_denied");
  });
  assert.deepEqual(result, { seen: rejoined, checks: 2 });
});

test("stop ends the wait for a merge", async (t) => {
  const result = await stall(t, (_checks, member) => {
    member.stop();
    return groupAt("parent");
  });
  assert.deepEqual(result, { seen: "01230123", checks: 1 });
});
