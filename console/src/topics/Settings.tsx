import type { DescribeTopicResponse, Topic } from "@malachilog/client/v1/admin_pb";
import type { ReactNode } from "react";
import { Link } from "wouter";
import { useCaller } from "../api/caller";
import { formatTime, visible } from "../lib/format";
import { Warnings } from "../policies/ReviewChange";
import { EraseKey } from "../records/EraseKey";
import { DialogButton } from "../ui/Dialog";
import { Card, Facts, Notice } from "../ui/elements";
import { BindTopic, DeleteTopic, LabelTopic, ProtectTopic } from "./forms";
import { Overrides } from "./Overrides";
import { ValidateTopic, Validation } from "./Validation";

export function HoldNotice({ topic }: { topic: Topic }): ReactNode {
  if (topic.heldUntilConfirmed) {
    return (
      <Notice tone="warn">
        This compacted topic inherits a retention that was shortened without confirmation, so deletion is held. To lose
        nothing, change the setting back. To confirm it, apply the current policy again in the topic's settings.
      </Notice>
    );
  }
  return (
    topic.holdEndTime && (
      <Notice tone="warn">
        After an unconfirmed change, deletion is held until {formatTime(topic.holdEndTime)}. To lose nothing, change the
        setting back before then.
      </Notice>
    )
  );
}

export function canErase(caller: ReturnType<typeof useCaller>, topic: Topic): boolean {
  return caller.can("MANAGE_TOPIC") && !topic.deletionProtection;
}

export function EraseKeyButton({ topic }: { topic: Topic }): ReactNode {
  return (
    <DialogButton label="Erase key" title={`Erase a key in ${topic.name}`} kind="danger">
      <EraseKey topic={topic} />
    </DialogButton>
  );
}

export function Settings({ described }: { described: DescribeTopicResponse }): ReactNode {
  const caller = useCaller({ topic: described.topic?.name });
  const { topic } = described;
  if (!topic) return null;
  const deletion = (
    <DialogButton label="Delete" title={`Delete ${topic.name}`} kind="danger">
      <DeleteTopic topic={topic} />
    </DialogButton>
  );
  return (
    <>
      <HoldNotice topic={topic} />
      <Warnings texts={topic.warnings} />
      <GeneralSettings topic={topic} />
      <Overrides described={described} />
      {canErase(caller, topic) && (
        <Card>
          <div className="card-head">
            <span>Remove every record of one key permanently.</span>
            <EraseKeyButton topic={topic} />
          </div>
        </Card>
      )}
      {caller.can("DELETE_TOPIC") && !topic.deletionProtection && (
        <Card>
          <div className="card-head">
            <span>Delete this topic, with its records and consumer groups.</span>
            {deletion}
          </div>
        </Card>
      )}
    </>
  );
}

function GeneralSettings({ topic }: { topic: Topic }): ReactNode {
  const caller = useCaller({ topic: topic.name });
  const labels = Object.entries(topic.labels)
    .toSorted()
    .map(([k, v]) => (
      <div key={k} className="mono">
        {visible(`${k}=${v}`)}
      </div>
    ));
  const policy = caller.can("SEE_POLICIES") ? (
    <Link href={`/policies/${topic.policy}`}>{topic.policy}</Link>
  ) : (
    topic.policy
  );
  const conversion = (
    <>
      None. For Kafka consumers, run <code>{`malachi topic update ${topic.name} --kafka-partitions 1`}</code>
    </>
  );
  const changeable = (title: string, value: ReactNode, form: ReactNode): [string, ReactNode] => [
    title,
    <div className="row actions">
      <div>{value}</div>
      {caller.can("MANAGE_TOPIC") && (
        <DialogButton label="Change" title={`${title} of ${topic.name}`} kind="link">
          {form}
        </DialogButton>
      )}
    </div>,
  ];
  return (
    <Card title="General">
      <Facts
        rows={[
          changeable("Policy", policy, <BindTopic topic={topic} />),
          ["Keeps", topic.keeps || undefined],
          changeable("Labels", labels.length ? labels : "None", <LabelTopic topic={topic} />),
          changeable("Deletion protection", topic.deletionProtection ? "On" : "Off", <ProtectTopic topic={topic} />),
          changeable("Schema validation", <Validation topic={topic} />, <ValidateTopic topic={topic} />),
          ["Kafka partitions", topic.kafkaPartitions || conversion],
          ["Partitioner", topic.partitionerProvisional ? "not chosen yet" : topic.partitioner || undefined],
        ]}
      />
    </Card>
  );
}
