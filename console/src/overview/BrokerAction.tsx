import type { Broker } from "@malachilog/client/v1/admin_pb";
import { type ReactNode, useState } from "react";
import { admin, slow } from "../api/client";
import { ActionForm, DialogButton } from "../ui/Dialog";

export function BrokerAction({ broker, name }: { broker: Broker; name: string }): ReactNode {
  const label = broker.administrativeState === "active" ? "Drain" : "Activate";
  return (
    <DialogButton label={label} title={`Broker ${name}`} kind="link">
      <ChangeState broker={broker} />
    </DialogButton>
  );
}

function ChangeState({ broker }: { broker: Broker }): ReactNode {
  const [{ id, administrativeState: was }] = useState(broker); // a concurrent change must not reverse the action
  const drains = was === "active";
  return (
    <ActionForm
      submit={drains ? "Drain" : "Activate"}
      action={async () => {
        await admin.setBrokerState({ broker: id, state: drains ? "draining" : "active" }, slow);
      }}
    >
      {drains ? (
        <p>
          Writes move off this broker, and it takes no new segments until it is activated. Its sealed segments stay. If
          too few active brokers remain, new segments are under-replicated.
        </p>
      ) : (
        <p>
          This {was === "draining" ? "ends the drain" : "cancels the decommission"}. The broker takes new segments
          again.
        </p>
      )}
    </ActionForm>
  );
}
