import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Code, type ConsumerRecord, GroupConsumer, type GroupOptions, Producer, Reason } from "../src/index.js";
import { refuse } from "./fake.js";
import { FakeGroup } from "./fakegroup.js";

function start(options: GroupOptions = {}) {
  const broker = new FakeGroup();
  return { broker, member: new GroupConsumer(broker.client, "t", "g", { commitEveryMs: 1e9, ...options }) };
}

const failure = new Error("no luck");
const retries = { minBackoffMs: 0, deadLetterTopic: "dead" };
const failOn =
  (failing: string, calls: string[] = []) =>
  ({ id }: ConsumerRecord) => {
    calls.push(id);
    if (id === failing) throw failure;
  };

test("stop commits the current record", async () => {
  const { broker, member } = start();
  let seen = 0;
  for await (const { id } of member) if (++seen && id === "5") member.stop();
  assert.deepEqual([seen, broker.committed], [6, 6]);
});

for (const how of ["break", "throw", "abort"]) {
  test(`after ${how}, the earlier records are flushed and committed`, async () => {
    const abort = new AbortController();
    const beforeCommit = () => producer.flush();
    const { broker, member } = start({ signal: abort.signal, beforeCommit });
    const producer: Producer = new Producer(broker.client, "out");
    const loop = async () => {
      for await (const record of member) {
        if (record.id !== "5") await producer.enqueue(record);
        else if (how === "break") break;
        else if (how === "throw") throw failure;
        else abort.abort();
      }
    };
    await (how === "break" ? loop() : assert.rejects(loop(), how === "throw" ? failure : { code: Code.Canceled }));
    assert.deepEqual([broker.produced.length, broker.committed], [5, 5]);
  });
}

for (const how of ["end", "break", "commit"]) {
  test(`a failure of beforeCommit at the ${how} commits nothing, and ends the loop`, async () => {
    const { broker, member } = start({ exitAtEnd: true, beforeCommit: () => Promise.reject(failure) });
    await assert.rejects(async () => {
      for await (const { id } of member) {
        if (id === "5" && how === "break") break;
        if (id === "5" && how === "commit") await member.commit().catch(() => undefined);
      }
    }, failure);
    assert.equal(broker.committed, 0);
  });
}

test("a manual member commits only up to the record at which it calls commit", async () => {
  const { broker, member } = start({ commit: "manual", exitAtEnd: true });
  for await (const { id } of member) if (id === "1") await member.commit();
  assert.equal(broker.committed, 2);
  await member.leave();
  await assert.rejects(member.commit(), { reason: Reason.MEMBER_GONE });
  assert.deepEqual([broker.committed, broker.methods.at(-1)], [2, "Leave"]);
  await assert.rejects(
    member.handle(() => undefined),
    { code: Code.InvalidArgument },
  );
});

for (const [how, committed] of Object.entries({ end: 10, stop: 6, break: 5, throw: 5 })) {
  test(`a manual commit after the loop's ${how} covers the finished records, and leaves`, async () => {
    const { broker, member } = start({ commit: "manual", exitAtEnd: true });
    const loop = async () => {
      for await (const { id } of member) {
        if (id !== "5") continue;
        if (how === "stop") member.stop();
        if (how === "break") break;
        if (how === "throw") throw failure;
      }
    };
    await (how === "throw" ? assert.rejects(loop(), failure) : loop());
    assert.equal(broker.committed, 0);
    await member.commit();
    await member.commit();
    assert.deepEqual([broker.committed, ...broker.methods.slice(-2)], [committed, "Commit", "Leave"]);
  });
}

test("a second loop repeats what a manual member has not committed, and an eviction fails its commit", async () => {
  const { broker, member } = start({ commit: "manual", exitAtEnd: true });
  const seen = [];
  for (let i = 0; i < 2; i++) for await (const { id } of member) seen.push(id);
  assert.deepEqual([seen.length, broker.methods.filter((name) => name === "Leave").length], [20, 1]);
  broker.failNext.Commit = Reason.MEMBER_GONE;
  for (let i = 0; i < 2; i++) await assert.rejects(member.commit(), { reason: Reason.MEMBER_GONE });
});

for (const how of ["stop", "abort"]) {
  for (const hangs of [false, true]) {
    test(`after ${how}, a beforeCommit that ${hangs ? "hangs is given up" : "is slow still commits"}`, async (t) => {
      t.mock.timers.enable({ apis: ["setTimeout"] });
      const abort = new AbortController();
      const beforeCommit = async () => {
        t.mock.timers.tick(100_000); // there is no limit yet
        if (how === "stop") member.stop();
        else abort.abort();
        t.mock.timers.tick(hangs ? 30_000 : 29_999);
        await (hangs ? new Promise(() => undefined) : setImmediate());
      };
      const { broker, member } = start({ exitAtEnd: true, signal: abort.signal, beforeCommit });
      const handling = member.handle(() => undefined);
      await (hangs ? assert.rejects(handling, { code: Code.DeadlineExceeded }) : handling);
      assert.deepEqual([broker.committed, broker.methods.at(-1)], [hangs ? 0 : 10, "Leave"]);
    });
  }
}

test("a commit after an eviction fails, and the member logs it and rejoins", async () => {
  const { broker, member } = start({ exitAtEnd: true });
  broker.failNext.Commit = Reason.MEMBER_GONE;
  const seen = [];
  for await (const { id } of member) {
    if (seen.push(id) === 2) await assert.rejects(member.commit(), { reason: Reason.MEMBER_GONE });
  }
  assert.equal(seen.join(""), "010123456789");
  assert.match(
    broker.warnings.join("\n"),
    /^malachi: a member of group g of topic t was evicted.*blocked event loop.*$/,
  );
});

test("batches span pages, and each is committed after its body", async () => {
  const { broker, member } = start({ exitAtEnd: true });
  const seen = [];
  for await (const batch of member.batches({ maxRecords: 7, maxWaitMs: Infinity })) {
    seen.push([batch.length, broker.committed]);
  }
  assert.deepEqual([...seen, broker.committed], [[7, 0], [3, 7], 10]);
});

test("an idle topic ends a batch by its time limit", async () => {
  const { broker, member } = start();
  broker.committed = 8;
  for await (const batch of member.batches({ maxWaitMs: 5 })) {
    assert.equal(batch.length, 2);
    member.stop();
  }
  assert.equal(broker.committed, 10);
});

test("a record is retried in place, and then becomes a dead letter", async () => {
  const { broker, member } = start({ exitAtEnd: true });
  broker.headers = { "malachi-dead-letter-old": "1", kept: "2" };
  const calls: string[] = [];
  await member.handle(failOn("2", calls), retries);
  assert.deepEqual([calls.join(""), broker.committed], ["012223456789", 10]);
  const added = Object.entries({ topic: "t", group: "g", id: "2", attempts: "3", error: "Error: no luck" });
  const headers = Object.fromEntries(added.map(([name, value]) => [`malachi-dead-letter-${name}`, value]));
  assert.deepEqual(broker.produced, [{ value: "v2", kept: "2", ...headers }]);
  assert.match(broker.warnings.join(), /dead-letter topic dead: 1 /);
});

test("a dead letter keeps its exact time, but a time that the handler has changed is sent as changed", async () => {
  const { broker, member } = start({ exitAtEnd: true });
  broker.committed = 8;
  await member.handle(({ id, time }) => {
    if (id === "9") time.setTime(1000);
    throw failure;
  }, retries);
  const times = broker.producedTimes.map((time) => ({ seconds: time?.seconds, nanos: time?.nanos }));
  assert.deepEqual(times, [broker.time, { seconds: 1n, nanos: 0 }]);
});

test("a record stays uncommitted without an acknowledged dead letter", async () => {
  const { broker, member } = start();
  await assert.rejects(member.handle(failOn("2"), { minBackoffMs: 0 }), failure);
  broker.failNext.Produce = Reason.TOPIC_NOT_FOUND;
  await assert.rejects(member.handle(failOn("2"), retries), { reason: Reason.TOPIC_NOT_FOUND });
  await assert.rejects(member.handle(failOn(""), { deadLetterTopic: "missing" }), { code: Code.NotFound });
  await assert.rejects(member.handle(failOn(""), { deadLetterTopic: "t" }), { code: Code.InvalidArgument });
  assert.equal(broker.committed, 2);
});

test("stop ends a backoff, and neither it nor an abort causes a dead letter", async () => {
  const abort = new AbortController();
  const [stopped, aborted] = [start(), start({ signal: abort.signal })];
  const failAfter = (action: () => void) => () => {
    action();
    throw failure;
  };
  await stopped.member.handle(
    failAfter(() => stopped.member.stop()),
    { ...retries, minBackoffMs: 1e9 },
  );
  const handling = aborted.member.handle(
    failAfter(() => abort.abort()),
    { ...retries, maxAttempts: 1 },
  );
  await assert.rejects(handling, { code: Code.Canceled });
  for (const { broker } of [stopped, aborted]) assert.deepEqual([broker.produced, broker.committed], [[], 0]);
});

test("crashes count as attempts", async () => {
  for (const [crashes, expected, error] of [
    [2, "0123456789", /no luck/],
    [
      3,
      "023456789",
      /^the process ended while it handled this record, or sent no heartbeat within the session timeout$/,
    ],
  ] as const) {
    const { broker, member } = start({ exitAtEnd: true });
    broker.crashes = crashes;
    const calls: string[] = [];
    await member.handle(failOn("1", calls), retries);
    assert.equal(calls.join(""), expected);
    assert.match(broker.produced[0]?.["malachi-dead-letter-error"] ?? "", error);
  }
});

test("an eviction is no crash if the handler succeeded, unless its output was buffered", async () => {
  for (const [options, crashes, dead] of [
    [{}, 2, 0],
    [{}, 3, 0],
    [{ beforeCommit: () => undefined }, 3, 1],
  ] as const) {
    const { broker, member } = start({ exitAtEnd: true, ...options });
    broker.crashes = 1;
    let calls = "";
    await member.handle(({ id }) => {
      if ((calls += id) !== "01") return;
      broker.crashes = crashes;
      broker.failNext.Commit = Reason.MEMBER_GONE;
    }, retries);
    assert.deepEqual([calls, broker.produced.length, broker.committed], ["0123456789", dead, 10]);
  }
});

test("a dead letter's error is cut, and a full record is sent unchanged", async () => {
  for (const count of [0, 60]) {
    const { broker, member } = start({ exitAtEnd: true });
    broker.committed = 9;
    broker.headers = Object.fromEntries(Array.from({ length: count }, (_, i) => [`h${i}`, ""]));
    await member.handle(() => Promise.reject(new Error("é".repeat(2000))), retries);
    const error = `Error: ${"é".repeat(508)}`;
    assert.equal(broker.produced[0]?.["malachi-dead-letter-error"], count ? undefined : error);
    assert.equal(broker.warnings.join().includes(error), count > 0);
  }
});

test("a cleared failure ends only the loops whose output it may have been", async () => {
  const output = new FakeGroup();
  const [shared, other] = [new Producer(output.client, "out"), new Producer(output.client, "other")];
  const { broker, member } = start({ exitAtEnd: true, beforeCommit: () => shared.flush() });
  const loop = async (failing: Producer) => {
    for await (const record of member) {
      if (record.id !== "5") continue;
      output.failNext.Produce = Reason.TOPIC_NOT_FOUND;
      await failing.enqueue(record);
      await assert.rejects(failing.flush());
      failing.clearFailure();
    }
  };
  await assert.rejects(loop(shared), { reason: Reason.TOPIC_NOT_FOUND });
  assert.equal(broker.committed, 0);
  await loop(other);
  assert.equal(broker.committed, 10);
});

test("a commit waits for the flush of a concurrent one", async () => {
  const buffer: string[] = [];
  const beforeCommit = async () => {
    if (buffer.splice(0).length === 0) return;
    await setImmediate();
    throw failure;
  };
  const { broker, member } = start({ beforeCommit });
  await assert.rejects(async () => {
    for await (const { id } of member) {
      buffer.push(id);
      await Promise.allSettled([member.commit(), member.commit()]);
    }
  }, failure);
  assert.equal(broker.committed, 0);
});

test("a handler's commit that fails in beforeCommit causes no dead letter", async () => {
  const { broker, member } = start({ beforeCommit: () => Promise.reject(failure) });
  await assert.rejects(
    member.handle(() => member.commit(), retries),
    failure,
  );
  assert.deepEqual([broker.produced, broker.committed], [[], 0]);
});

for (const [call, method, crashes, expected] of [
  ["the announcement of a record", "Commit", 1, 0],
  ["the lease renewal before a retry", "Heartbeat", 0, 1],
] as const) {
  test(`stop interrupts ${call}`, async (t) => {
    let [now, attempts] = [0, 0];
    t.mock.method(performance, "now", () => now);
    const { broker, member } = start();
    broker.crashes = crashes;
    broker.responders[method] = () => {
      member.stop();
      return refuse("unavailable");
    };
    await member.handle(() => {
      attempts++;
      now += 600_000;
      throw failure;
    }, retries);
    assert.deepEqual([attempts, broker.produced, broker.committed], [expected, [], 0]);
    assert.equal(broker.methods.at(-1), "Leave");
  });
}

test("an announcement is retried, and a failed handle leaves so that no crash is counted", async () => {
  const { broker, member } = start();
  broker.crashes = 1;
  broker.failNext.Commit = Reason.NO_QUORUM;
  broker.failNext.Produce = Reason.TOPIC_NOT_FOUND;
  const calls: string[] = [];
  await assert.rejects(member.handle(failOn("2", calls), retries), { reason: Reason.TOPIC_NOT_FOUND });
  assert.deepEqual([calls.join(""), broker.committed, broker.methods.at(-1)], ["01222", 2, "Leave"]);
});

for (const fails of [false, true]) {
  test(`a slow record that ${fails ? "fails" : "succeeds"} delays only its key and the commit`, async () => {
    const { broker, member } = start({ exitAtEnd: true });
    let finished = "";
    const handler = async ({ id }: ConsumerRecord): Promise<void> => {
      while (id === "1" && !finished.includes("9")) await setImmediate();
      if (id === "1" && fails) throw failure;
      finished += id;
    };
    const result = await member.handle(handler, { concurrency: 2, maxAttempts: 1 }).catch((error: unknown) => error);
    const want = fails ? [failure, "02345789", 1] : [undefined, "0234578916", 10];
    assert.deepEqual([result, finished, broker.committed], want);
  });
}

test("concurrent retries keep the order, and the log names the failed record", async () => {
  const { broker, member } = start({ exitAtEnd: true });
  let calls = "";
  const handling = member.handle(
    ({ id }) => {
      if (!"16".includes(id)) return; // they have one key
      calls += id;
      if (calls.length !== 3) throw new RangeError();
    },
    { concurrency: 2, minBackoffMs: 1 },
  );
  await assert.rejects(handling, RangeError);
  assert.equal(calls, "111666");
  assert.match(broker.warnings.join(), /record 6 of topic t failed 3 times/);
});

test("a full page makes the member fetch the next one, which commits nothing of it", async () => {
  const { broker, member } = start({ exitAtEnd: true, maxRecords: 4 });
  const polls: number[] = [];
  for await (const { id } of member) {
    assert(Number(id) === polls.length && broker.committed <= polls.length);
    polls.push(broker.methods.filter((method) => method === "Poll").length);
  }
  assert.deepEqual([polls.join(""), broker.committed], ["3333444444", 10]);
});
