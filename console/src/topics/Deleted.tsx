import { MalachiError, Reason } from "@malachilog/client";
import type { DeletedTopic, UndeleteTopicResponse } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { admin, listAll, slow } from "../api/client";
import { describeError } from "../api/queries";
import { formatTime, plural, visible } from "../lib/format";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Card, Checkbox, Notice, TextField } from "../ui/elements";
import { type Column, Table } from "../ui/Table";

const columns: Column<DeletedTopic>[] = [
  { header: "Name", cell: (t) => t.name, sort: (t) => t.name },
  { header: "Deleted", cell: (t) => t.deleteTime && formatTime(t.deleteTime), sort: (t) => t.deleteTime?.seconds },
  { header: "Undelete until", cell: (t) => t.undeleteDeadline && formatTime(t.undeleteDeadline) },
  { header: "Undeleted as", cell: (t) => t.undeletedAs },
  {
    header: "Final upload",
    cell: (t) => (t.drainAbandoned ? "abandoned" : t.drainDeadline && `running, until ${formatTime(t.drainDeadline)}`),
  },
];

const adminColumns: Column<DeletedTopic>[] = [
  ...columns,
  {
    header: "Action",
    // The button stays after an undelete, because repeating it finishes an interrupted copy.
    cell: (t) => (
      <DialogButton label="Undelete" title={`Undelete ${t.name}`} kind="link">
        <Undelete deleted={t} />
      </DialogButton>
    ),
  },
];

/** Shows nothing unless a topic was deleted recently. */
export function DeletedTopics(): ReactNode {
  const caller = useCaller();
  const { data } = useQuery({
    queryKey: ["deleted topics"],
    queryFn: ({ signal }) =>
      listAll(
        (page) => admin.listDeletedTopics({ page }, { signal }),
        (r) => r.topics,
      ),
    enabled: caller.can("VIEW_CLUSTER"),
    refetchInterval: 15_000,
  });
  if (!data?.length) return null;
  return (
    <Card title="Recently deleted">
      <Table
        name="deleted"
        rows={data}
        columns={caller.can("ADMINISTER_CLUSTER") ? adminColumns : columns}
        rowId={(t) => t.uid}
      />
    </Card>
  );
}

function listWarnings({ topic, kafkaOffsetShift }: UndeleteTopicResponse): string[] {
  const warnings = [topic?.note ?? "", topic?.notice ?? ""].filter((text) => text !== "");
  if (topic?.holes.length) {
    const missing = topic.holes.reduce((sum, hole) => sum + hole.to - hole.from, 0n);
    warnings.push(`The bucket lacked up to ${plural(missing, "record")}.`);
  }
  if (kafkaOffsetShift) {
    warnings.push(`Its Kafka offsets have moved up by ${kafkaOffsetShift}. Add that to offsets stored elsewhere.`);
  }
  return warnings;
}

function Undelete({ deleted: { name, uid, undeletedAs } }: { deleted: DeletedTopic }): ReactNode {
  // An undelete has no preview, so its risks are known only from a refusal.
  const [needed, setNeeded] = useState<string[]>([]);
  const undelete = async (as: string, accept: string[]): Promise<ReactNode> => {
    const done = await admin.undeleteTopic({ name, uid, as, accept }, slow).catch((error: unknown) => {
      if (error instanceof MalachiError && error.reason === Reason.CONSENT_REQUIRED) {
        setNeeded([...accept, ...(error.metadata.accept?.split(",") ?? [])]);
      }
      throw error;
    });
    const topic = done.topic?.name ?? as;
    const warnings = listWarnings(done);
    try {
      await admin.adoptTopic({ topic }, slow);
    } catch (error) {
      warnings.push(`It is usable, but not yet copied. Repeat the undelete to continue: ${describeError(error)}`);
    }
    return (
      <>
        <Notice tone="good">
          The topic is {done.topic?.alreadyRestored && "already "}undeleted as {topic}.
        </Notice>
        {done.topic?.endsWithGap && done.oldestUploadTime && (
          <p>Records after {formatTime(done.oldestUploadTime)} can be missing.</p>
        )}
        {warnings.map((text) => (
          <Notice key={text} tone="warn">
            {visible(text)}
          </Notice>
        ))}
      </>
    );
  };
  return (
    <ActionForm
      submit="Undelete topic"
      action={(field) =>
        undelete(
          field("name").trim(),
          needed.filter((word) => field(word) !== ""),
        )
      }
    >
      <p>
        This restores the records and consumer groups that are in the bucket. Old cursors stay valid. Erasures in later
        topics of this name do not apply.
      </p>
      <p>Stop its Kafka consumers first, because a running one can read the topic again.</p>
      <TextField
        label="Name"
        name="name"
        required
        defaultValue={undeletedAs || name}
        hint="An unused name keeps the Kafka offsets."
      />
      {needed.map((word) => (
        <Checkbox key={word} label={`Accept ${word}, and undelete the topic anyway`} name={word} />
      ))}
    </ActionForm>
  );
}
