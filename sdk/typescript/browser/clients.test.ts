import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { AccessService, Client, Code, Reason, text } from "../src/index.js";
import { skip, startDevServer, startFirefox, startNginx, until } from "./programs.js";
import { type ClientName, expectValues, numbered, type Site, startSite, topic } from "./site.js";

const stock: ClientName[] = ["grpc-web", "Connect-ES", "Connect-ES over gRPC-Web", "EventSource"];
const resuming: ClientName[] = ["client.feed", "client.feed over gRPC-Web", "the guide's EventSource wrapper"];

/** Checks each stock client with each server, which `routes` lists by its description. */
async function checkStockClients(t: TestContext, site: Site, routes: Record<string, string>): Promise<void> {
  for (const [route, server] of Object.entries(routes)) {
    for (const name of stock) {
      await t.test(`${name} reads and follows its key ${route}`, async () => {
        const key = crypto.randomUUID();
        const values = ["é\r\n\nid: x", "large ".repeat(5000)];
        await site.write(key, values);
        const page = await site.open(name, server, key, () => site.issueToken(key));
        await expectValues(page, values);
        // Each value is written after the previous one has arrived, and needs other base64 padding.
        for (const value of ["a", "ab", "abc", "large ".repeat(5000)]) {
          await site.write(key, [value]);
          values.push(value);
          await expectValues(page, values);
        }

        const target = { server, topic, key: "forbidden" };
        await page.evaluate(({ name, target }) => void clients[name](target), { name, target });
        await expectValues(page, [...values, name === "EventSource" ? "closed" : `error ${Code.PermissionDenied}`]);
        await page.close();
      });
    }
  }
}

test("pages of another origin", { skip }, async (t) => {
  const site = await startSite(t);
  const proxy = await startNginx(t, site.broker.url);

  await checkStockClients(t, site, {
    directly: site.broker.url,
    "behind nginx": proxy,
    "behind Vite": await startDevServer(t, "vite", site.broker.url),
    "behind webpack": await startDevServer(t, "webpack", site.broker.url),
  });

  await t.test("feeds behind nginx outlast their tokens and a killed broker", async () => {
    await site.write("ann", numbered(0, 60));
    const lasting = await site.issueToken("ann");
    const pages = await Promise.all(
      resuming.map(async (name) => {
        let tokens = 0;
        const getToken = async () => (tokens++ === 0 ? site.issueToken("ann", 2n) : lasting);
        const page = await site.open(name, proxy, "ann", getToken);
        await until(`${name} renews its token`, () => tokens > 1);
        await expectValues(page, numbered(10, 60));
        return page;
      }),
    );
    await site.write("ann", numbered(60, 70));
    await site.broker.stop("SIGKILL");
    // nginx's 502 has no CORS headers, so the page sees a failed request.
    await Promise.all(pages.map((page) => page.waitForEvent("requestfailed")));
    await site.broker.start();
    await site.write("ann", numbered(70, 130));
    for (const page of pages) {
      await expectValues(page, numbered(10, 130));
      await page.close();
    }
  });

  await t.test("a feed's cursor resumes its own key, and is refused for another", async () => {
    await site.write("bob", ["old"]);
    const client = new Client({ servers: [site.broker.url], credential: () => site.issueToken("bob") });
    const pages = client.feed(topic, { key: "bob", last: 0 }).pages();
    const cursor = (await pages.next()).value?.cursor;
    await pages.return();
    await site.write("bob", ["new"]);
    for (const options of [
      { key: "bob", cursor },
      { keyPrefix: "bob'", last: 1 },
    ]) {
      const feed = client.feed(topic, options)[Symbol.asyncIterator]();
      const { value: record } = await feed.next();
      await feed.return();
      assert.equal(text(record?.value), options.key ? "new" : "of another key");
    }
    const other = client.feed(topic, { key: "bobby", cursor }).pages();
    t.after(() => other.return());
    await assert.rejects(other.next(), { reason: Reason.INVALID_CURSOR });
  });

  await t.test("grpc-web gets the error that ends its stream", async () => {
    await site.write("eve", ["fetched"]);
    const page = await site.open("grpc-web", proxy, "eve", () => site.issueToken("eve"));
    await expectValues(page, ["fetched"]);
    await site.write("eve", ["streamed"]);
    await expectValues(page, ["fetched", "streamed"]);
    await site.client.service(AccessService).setAccess({ revokeTokens: true });
    await expectValues(page, ["fetched", "streamed", `error ${Code.Unauthenticated}`]);
  });
});

test("pages in Firefox", { skip }, async (t) => {
  const site = await startSite(t, startFirefox);
  await checkStockClients(t, site, {
    directly: site.broker.url,
    "behind webpack": await startDevServer(t, "webpack", site.broker.url),
  });

  // A bare EventSource is left out: Firefox closes it if a reconnection finds the broker down.
  await t.test("feeds outlast a killed broker", async () => {
    await site.write("ann", numbered(0, 10));
    const token = await site.issueToken("ann");
    const pages = await Promise.all(
      resuming.map((name) => site.open(name, site.broker.url, "ann", () => Promise.resolve(token))),
    );
    for (const page of pages) await expectValues(page, numbered(0, 10));
    await site.broker.stop("SIGKILL");
    await site.broker.start();
    await site.write("ann", numbered(10, 20));
    for (const page of pages) await expectValues(page, numbered(0, 20));
  });
});
