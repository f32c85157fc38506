import type { ReactNode } from "react";
import manual from "../../../docs/alerts.md?raw";
import { visible } from "../lib/format";

/** Renders code spans. A link becomes its text and the page of the manual, which is not served. */
export function InlineMarkdown({ text }: { text: string }): ReactNode {
  const plain = text.replace(
    /\[([^\]]+)\]\(([^)#]*)[^)]*\)/g,
    (_, label: string, page: string) => `${label} (\`docs/${page || "alerts.md"}\`)`,
  );
  return plain.split("`").map((part, i) => (i % 2 ? <code key={i}>{part}</code> : part));
}

/** Shows an error and an alert's section of the manual, without the paragraph that describes the alert. */
export function Runbook({ alert, detail }: { alert: string; detail?: string }): ReactNode {
  const section = manual.split("\n### ").find((s) => s.startsWith(`Malachi${alert}\n`)) ?? "";
  return (
    <details className="runbook">
      <summary>{!alert ? "Details" : detail ? "Details and runbook" : "Runbook"}</summary>
      {detail && <p className="mono">{visible(detail)}</p>}
      {section
        .trim()
        .split("\n\n")
        .slice(2)
        .map((paragraph) => (
          <p key={paragraph}>
            <InlineMarkdown text={paragraph} />
          </p>
        ))}
    </details>
  );
}
