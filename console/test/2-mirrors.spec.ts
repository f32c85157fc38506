// Mirrors, with the test in the place of a copier.
import { fromBinary, toBinary } from "@bufbuild/protobuf";
import { durationFromMs } from "@bufbuild/protobuf/wkt";
import { MirrorService } from "@malachilog/client";
import { ListMirrorsResponseSchema, MirrorReport_Stop } from "@malachilog/client/v1/mirror_pb";
import { expect } from "@playwright/test";
import { randomUUID } from "node:crypto";
import type { Cluster } from "./cluster";
import { test } from "./fixtures";

const refusedActions = ["Produce", "Add partitions"];

/** Returns the name and the UID of a new mirror whose partitions start at offset 5,000. */
async function addMirror(cluster: Cluster, topic: string, partitions: number): Promise<{ topic: string; uid: string }> {
  const startOffsets = Array.from({ length: partitions }, () => 5000n);
  const request = { topic, sourceCluster: "<b>east</b>", sourceTopicId: "id-7", startOffsets, nonce: randomUUID() };
  await expect(() => cluster.client.service(MirrorService).createMirror(request)).toPass();
  return { topic, uid: (await cluster.admin.describeTopic({ name: topic })).topic?.uid ?? "" };
}

test("a mirror shows its lag and stops, and offers writes once it is promoted", async ({ ui, page, cluster }) => {
  const mirrors = cluster.client.service(MirrorService);
  const mirror = await addMirror(cluster, "mirrored", 3);
  await ui.open("/topics?q=mirrored");
  await expect(ui.rows("topics").getByText("mirror", { exact: true })).toBeVisible();
  await page.getByRole("link", { name: "mirrored" }).click();
  await expect(ui.fact("Source cluster")).toHaveText("<b>east</b>");
  await expect(ui.fact("Last report")).toHaveText("None");
  await expect(page.getByText("malachi mirror promote mirrored --from FILE")).toBeVisible();
  for (const action of refusedActions) await expect(ui.button(action)).toHaveCount(0);

  const reports = [
    { partition: 0, sourceEndOffset: 5000n },
    { partition: 1, sourceEndOffset: 7500n, lag: durationFromMs(7_200_000) },
    { partition: 2, sourceEndOffset: 9000n, stop: MirrorReport_Stop.GAP, stopOffset: 6000n },
  ];
  await mirrors.reportMirror({ ...mirror, reports });
  await expect(ui.fact("State")).toHaveText("stopped in 1 of 3 partitions");
  await expect(ui.fact("Lag")).toHaveText(/^2 h/);
  await expect(ui.fact("Last report")).toContainText("ago");
  await expect(ui.rows("copies").nth(1).getByRole("cell")).toHaveText([
    "1",
    "5,000",
    "5,000",
    "7,500",
    "2,500",
    /^2 h/,
    "No",
  ]);
  await expect(page.getByRole("alert")).toHaveText(/Partition 2 has stopped: .*offset 6000.*accept-gap mirrored/);
  await ui.inspect("topic-mirror");

  await page.getByRole("link", { name: "Records", exact: true }).click();
  await expect(page.getByText("This mirror has no records")).toBeVisible();
  await page.getByRole("link", { name: "Settings" }).click();
  await expect(ui.fact("Policy")).toBeVisible();
  for (const action of refusedActions) await expect(ui.button(action)).toHaveCount(0);
  await expect(() => mirrors.promoteMirror(mirror)).toPass();
  for (const action of refusedActions) await expect(ui.button(action)).toBeVisible();
  await page.getByRole("link", { name: "Details" }).click();
  await expect(ui.fact("Copied from")).toContainText("<b>east</b>");
  await expect(page.getByText("malachi mirror promote")).toHaveCount(0);
  await cluster.admin.deleteTopic({ name: mirror.topic });
});

test("a mirror with 2,048 partitions shows a late stop and a missing copier", async ({ ui, page, cluster }) => {
  const mirror = await addMirror(cluster, "wide-mirror", 1);
  const reports = [{ partition: 0, sourceEndOffset: 5000n, stop: MirrorReport_Stop.SOURCE_DENIED }];
  await cluster.client.service(MirrorService).reportMirror({ ...mirror, reports });
  // Editing the response saves creating the partitions, and waiting for the report to age.
  await page.route(/ListMirrors/, async (route) => {
    const listed = fromBinary(ListMirrorsResponseSchema, await (await route.fetch()).body());
    for (const status of listed.mirrors) {
      status.reportAge = durationFromMs(600_000);
      status.movedGroups = ["billing"];
      status.partitions = status.partitions.flatMap((p) =>
        Array.from({ length: 2048 }, (_, partition) => ({
          ...p,
          partition,
          report: partition >= 2000 ? p.report : undefined,
        })),
      );
    }
    const body = Buffer.from(toBinary(ListMirrorsResponseSchema, listed));
    await route.fulfill({ contentType: "application/proto", body });
  });
  await ui.open("/topics/wide-mirror");
  await expect(page.getByRole("alert")).toHaveText(/Partition 2000 has stopped.*READ.*47 other partitions/);
  await expect(page.getByText("No copier has reported for 10 min")).toBeVisible();
  await expect(ui.fact("Moved groups")).toContainText("billing");
  await expect(ui.rows("copies")).toHaveCount(50);
  await ui.button("Stopped").click();
  await expect(ui.rows("copies").first().getByRole("cell").first()).toHaveText("2000");
  await page.unrouteAll({ behavior: "wait" });
  await cluster.admin.deleteTopic({ name: mirror.topic });
});

test("other topics do not call the mirror service", async ({ ui, page, cluster }) => {
  const calls: string[] = [];
  page.on("request", (request) => request.url().includes("MirrorService") && calls.push(request.url()));
  await cluster.addTopic("unmirrored");
  await ui.open("/topics?q=unmirrored");
  await page.getByRole("link", { name: "unmirrored" }).click();
  await expect(page.getByText("Write your first record")).toBeVisible();
  await expect(page.getByRole("link", { name: "Mirror", exact: true })).toHaveCount(0);
  expect(calls).toEqual([]);
  await cluster.admin.deleteTopic({ name: "unmirrored" });
});
