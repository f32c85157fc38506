import type { Policy as PolicyMessage } from "@malachilog/client/v1/admin_pb";
import { useQuery } from "@tanstack/react-query";
import { type ReactNode, useState } from "react";
import { useCaller } from "../api/caller";
import { admin, slow } from "../api/client";
import { visible } from "../lib/format";
import { navigate } from "../lib/location";
import { ActionForm, DialogButton } from "../ui/Dialog";
import { Badge, Card, Page } from "../ui/elements";
import { dataOf, Loaded } from "../ui/Loaded";
import "./policies.css";
import { ReviewChange, Warnings } from "./ReviewChange";
import { printSetting, sections, type Setting } from "./settings";

interface Draft {
  /** The version that the edits are based on, so that a concurrent change is not overwritten. */
  base: PolicyMessage;
  edits: Record<string, string>;
}

export function Policy({ name }: { name: string }): ReactNode {
  const query = useQuery({
    queryKey: ["policy", name],
    queryFn: ({ signal }) => admin.describePolicy({ name }, { signal }),
  });
  const [draft, setDraft] = useState<Draft>();
  const policy = dataOf(query)?.policy;
  const editable = useCaller().can("ADMINISTER_CLUSTER");
  const edit = ({ field }: Setting, text: string): void => {
    const base = draft?.base ?? policy;
    if (!base) return;
    const others = Object.entries(draft?.edits ?? {}).filter(([name]) => name !== field.name);
    const edits = text === printSetting(base.settings, field) ? others : [...others, [field.name, text] as const];
    setDraft(edits.length > 0 ? { base, edits: Object.fromEntries(edits) } : undefined);
  };
  const remove = editable && policy && name !== "default" && (
    <DialogButton label="Delete" title={`Delete ${name}`} kind="danger">
      <ActionForm
        submit="Delete policy"
        confirm={name}
        action={async () => {
          await admin.deletePolicy({ name }, slow);
          navigate("/policies");
        }}
      >
        <p>Only a policy that no topic uses can be deleted.</p>
      </ActionForm>
    </DialogButton>
  );
  return (
    <Page title={name} parent={["Policies", "/policies"]} actions={remove}>
      <Warnings texts={policy?.warnings ?? []} />
      <Loaded query={query}>
        {({ policy }) =>
          policy &&
          Object.entries(sections).map(([title, settings]) => (
            <Card key={title} title={title}>
              {settings.map((s) => (
                <SettingRow
                  key={s.field.name}
                  setting={s}
                  policy={policy}
                  edited={draft?.edits[s.field.name]}
                  onEdit={editable ? (text) => edit(s, text) : undefined}
                />
              ))}
            </Card>
          ))
        }
      </Loaded>
      {draft && (
        <div className="unsaved">
          <span>Unsaved: {Object.keys(draft.edits).join(", ")}</span>
          <button onClick={() => setDraft(undefined)}>Discard</button>
          <DialogButton label="Preview" title={`Change ${name}`} kind="primary">
            <ReviewChange policy={draft.base} edits={draft.edits} onApplied={() => setDraft(undefined)} />
          </DialogButton>
        </div>
      )}
    </Page>
  );
}

function SettingRow(props: {
  setting: Setting;
  policy: PolicyMessage;
  edited: string | undefined;
  onEdit: ((text: string) => void) | undefined;
}): ReactNode {
  const {
    setting: { field, help, options },
    policy,
    onEdit,
  } = props;
  const origin = policy.origins[field.name] ?? "built in";
  const control = {
    "aria-label": field.name,
    value: props.edited ?? printSetting(policy.settings, field),
    onChange: ({ target }: { target: { value: string } }) => onEdit?.(target.value),
  };
  return (
    <div className="setting" role="group" aria-label={`Setting ${field.name}`}>
      <div>
        <span className="mono">{field.name}</span>
        <small>{help}</small>
      </div>
      <strong>{visible(printSetting(policy.effective, field) || "automatic")}</strong>
      <Badge tone={origin === "policy" ? "good" : "neutral"}>
        {{ policy: "set here", default: "from default", compaction: "off for compaction" }[origin] ?? origin}
      </Badge>
      {onEdit &&
        (options ? (
          <select {...control}>
            <option value="">inherit</option>
            {options.map((option) => (
              <option key={option}>{option}</option>
            ))}
          </select>
        ) : (
          <input
            placeholder={origin === "compaction" ? "off" : "inherit"}
            spellCheck={false}
            autoComplete="off"
            {...control}
          />
        ))}
    </div>
  );
}
