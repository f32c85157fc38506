import assert from "node:assert/strict";
import { test } from "node:test";
import { AccessService, AdminService, Client, Code, Consumer, Producer, subjectOf, text } from "../src/index.js";
import { skip, startChromium, startFirefox, startNginx } from "./programs.js";
import { expectValues, type Site, startSite, topic } from "./site.js";

async function issue(site: Site, rooms: string[], writes = true): Promise<string> {
  const set = { topics: [topic], keys: rooms.map((value) => ({ form: { case: "text", value } }) as const) };
  const keys = { read: set, ...(writes && { write: set }) };
  return (await site.client.service(AccessService).createToken({ subject: "ann", keys })).token;
}

for (const [name, startBrowser] of Object.entries({ Chromium: startChromium, Firefox: startFirefox })) {
  test(`a page in ${name} with one token`, { skip }, async (t) => {
    const site = await startSite(t, startBrowser);
    const server = site.broker.url;

    await t.test("gets no record of another user, and stores none", async () => {
      await new Producer(site.client, topic).send({ key: "ben", value: "secret" });
      const who = { server, topic, token: await issue(site, ["ann"]), urlToken: await issue(site, ["ann"], false) };
      const page = await site.visit(() => Promise.resolve(""));
      const outcomes = await page.evaluate((who) => actions.trespass(who), who);
      assert(outcomes.length >= 30);
      assert.deepEqual(
        outcomes.filter(([, outcome]) => outcome !== "denied"),
        [],
      );
      const stored = [];
      for await (const { value } of new Consumer(site.client, topic, { exitAtEnd: true })) stored.push(text(value));
      assert.deepEqual(stored, ["secret"]);
      await page.close();
    });

    await t.test("joins and leaves rooms in React, and loads older records", async () => {
      await site.write("a", ["a1", "a2", "a3", "a4", "a5"]);
      await site.write("b", ["b1"]);
      let keys: string[] = [];
      const page = await site.visit(() => issue(site, keys));
      const join = async (...rooms: string[]) =>
        page.evaluate((rooms) => actions.drawRooms(rooms), { server, topic, keys: (keys = rooms) });
      await join("a");
      await expectValues(page, ["a4", "a5"]);
      await join("a", "b");
      await expectValues(page, ["a4", "a5", "b1"]);
      await page.getByText("connected").click();
      await expectValues(page, ["a2", "a3", "a4", "a5", "b1"]);
      await join("b");
      await page.getByText("a5").waitFor({ state: "detached" });
      await site.write("b", ["b2"]);
      await expectValues(page, ["b1", "b2"]);
      await page.close();
    });

    await t.test("is told of the limit of six connections", async () => {
      const page = await site.visit(() => issue(site, ["a"]));
      const error = await page.evaluate((rooms) => actions.crowdOut(rooms), { server, topic, keys: ["a"] });
      assert.match(error, /six HTTP\/1.1 connections/);
      await page.close();
    });
  });
}

test("a feed of 64 keys", { skip }, async (t) => {
  const site = await startSite(t);
  const keys = Array.from({ length: 64 }, () => crypto.randomUUID());
  const [first = ""] = keys;
  const client = new Client({ servers: [site.broker.url], credential: () => issue(site, keys) });
  for (const value of ["1", "2", "3"]) await new Producer(client, topic).send({ key: first, value });
  const feed = client.feed(topic, { keys, last: 1 });
  const pages = feed.pages();
  const page = (await pages.next()).value;
  await pages.return();

  await t.test("has its history on the first page, and older records before it", async () => {
    assert.deepEqual(page?.records.map(subjectOf), ["ann"]);
    const older = await Promise.all([feed.older(1, first), feed.older(5, first), feed.older(5, first)]);
    assert.deepEqual(
      older.map((records) => records.map(({ value }) => text(value))),
      [["2"], ["1"], []],
    );
  });

  await t.test("resumes behind nginx with its defaults", async () => {
    const proxy = await startNginx(t, site.broker.url);
    async function expectStream(keys: string[], cursor: string, headers: Record<string, string>) {
      const query = new URLSearchParams([...keys.map((key) => ["key", key]), ["cursor", cursor]]);
      query.set("token", await issue(site, keys, false));
      const response = await fetch(`${proxy}/v1/topics/${topic}/events?${query.toString()}`, { headers });
      assert.equal(response.status, 200);
      await response.body?.cancel();
    }
    await expectStream(keys, "", { "Last-Event-ID": feed.cursor });
    // The guide's function puts the cursor into the URL too.
    await expectStream(keys.slice(0, 40), feed.cursor, {});
  });

  await t.test("fails after a revocation, unless it gets a new token", async () => {
    const fixed = new Client({ servers: [site.broker.url], credential: await issue(site, keys) });
    const [ended, renewed] = [fixed, client].map((each) => each.feed(topic, { keys, last: 0 }).pages());
    await Promise.all([ended?.next(), renewed?.next()]);
    await site.client.service(AccessService).revokeSubject({ user: "(admin key)", subject: "ann" });
    await site.write(first, ["4"]);
    await assert.rejects(async () => ended?.next(), { code: Code.Unauthenticated });
    for await (const { records } of renewed ?? []) if (records.length > 0) break;
  });

  await t.test("begins again if its topic was replaced", async () => {
    await site.client.service(AdminService).deleteTopic({ name: topic });
    await site.client.service(AdminService).createTopic({ name: topic });
    await new Producer(site.client, topic).send({ key: first, value: "new" });
    const onRefusedCursor = t.mock.fn();
    for await (const { value } of client.feed(topic, { keys, cursor: feed.cursor, onRefusedCursor })) {
      assert.deepEqual([text(value), onRefusedCursor.mock.callCount()], ["new", 1]);
      break;
    }
  });
});
