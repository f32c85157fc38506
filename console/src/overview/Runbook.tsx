import type { ReactNode } from "react";
import manual from "../../../docs/alerts.md?raw";

/** Renders code spans. A link becomes its text and the page of the manual, which is not served. */
export function InlineMarkdown({ text }: { text: string }): ReactNode {
  const plain = text.replace(
    /\[([^\]]+)\]\(([^)#]*)[^)]*\)/g,
    (_, label: string, page: string) => `${label} (\`docs/${page || "alerts.md"}\`)`,
  );
  return plain.split("`").map((part, i) => (i % 2 ? <code key={i}>{part}</code> : part));
}

/** Shows an alert's section of the manual, without its first paragraph, which describes the alert. */
export function Runbook({ alert }: { alert: string }): ReactNode {
  const section = manual.split("\n### ").find((s) => s.startsWith(`Malachi${alert}\n`)) ?? "";
  return (
    <details className="runbook">
      <summary>Runbook</summary>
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
