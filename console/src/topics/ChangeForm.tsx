import { useQuery } from "@tanstack/react-query";
import type { ReactNode } from "react";
import { admin, slow } from "../api/client";
import { Warnings } from "../policies/ReviewChange";
import { ActionForm } from "../ui/Dialog";
import { Loaded } from "../ui/Loaded";

/** Shows the broker's risks of a topic's change while it is edited, and applies it. */
export function ChangeForm(props: {
  submit: string;
  /** Unset while the form is incomplete. */
  update: { name: string; uid: string; overrides?: Record<string, string>; kafkaPartitions?: number } | undefined;
  children: ReactNode;
}): ReactNode {
  const { update } = props;
  const preview = useQuery({
    queryKey: ["topic preview", update],
    queryFn: ({ signal }) => admin.previewTopic({ update }, { signal, ...slow }),
    enabled: update !== undefined,
    refetchInterval: false,
    gcTime: 0,
  });
  const reduced = preview.data?.reductions?.topics ?? [];
  const needsConsent = reduced.length > 0 || preview.data?.risks.some((risk) => risk.needsConsent);
  // An ACL does not allow a confirmation, so it is sent only if the change would wait for one.
  const confirmDeletion = reduced.some((topic) => topic.heldUntilConfirmed);
  return (
    <ActionForm
      submit={props.submit}
      confirm={needsConsent ? update?.name : undefined}
      disabled={!preview.isSuccess}
      action={async () => {
        const accept = preview.data?.risks.map((risk) => risk.accept).filter(Boolean) ?? [];
        const previewed = preview.data?.digest ?? "";
        await admin.updateTopic({ ...update, confirmDeletion, accept, previewed }, { timeoutMs: 600_000 });
      }}
    >
      {props.children}
      {update && <Loaded query={preview}>{({ risks }) => <Warnings texts={risks.map((risk) => risk.text)} />}</Loaded>}
    </ActionForm>
  );
}
