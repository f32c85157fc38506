import type { ReactNode } from "react";
import { useCaller } from "../api/caller";
import { serverUrl } from "../api/client";
import { Code, Empty } from "../ui/elements";

/** Shows how to write the first record of a cluster, or of an empty topic. */
export function FirstRecord({ topic }: { topic?: string }): ReactNode {
  const caller = useCaller({ topic });
  if (caller.isPending) return null;
  if (!caller.can(topic ? "WRITE_RECORDS" : "CREATE_TOPIC")) {
    return topic ? (
      <Empty title="This topic has no records" />
    ) : (
      <Empty title="No topics">Your grants match no topic.</Empty>
    );
  }
  const name = topic ?? "greetings";
  const auth = caller.signedIn ? ` -H "Authorization: Bearer $MALACHI_KEY"` : "";
  const lines = [
    `export MALACHI_SERVER=${serverUrl}${caller.signedIn ? ` MALACHI_KEY="$(cat your.key)"` : ""}`,
    ...(topic ? [] : [`malachi topic create ${name}`]),
    `echo hello | malachi produce ${name}`,
    "",
    "# or send lines over HTTP",
    `curl $MALACHI_SERVER/v1/topics/${name}/records${auth} -d hello`,
  ];
  return (
    <Empty title="Write your first record">
      <Code>{lines.join("\n")}</Code>
    </Empty>
  );
}
