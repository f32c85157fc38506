import { Check, Copy } from "lucide-react";
import { type ReactNode, useState } from "react";

async function copy(text: string): Promise<void> {
  if (isSecureContext) return navigator.clipboard.writeText(text);
  const fill = (event: ClipboardEvent): void => {
    event.clipboardData?.setData("text/plain", text);
    event.preventDefault();
  };
  document.addEventListener("copy", fill);
  // eslint-disable-next-line @typescript-eslint/no-deprecated -- plain HTTP has no Clipboard API
  const copied = document.execCommand("copy");
  document.removeEventListener("copy", fill);
  if (!copied) throw new Error("the browser refused to copy");
}

export function CopyButton({ label, text }: { label: string; text: () => string }): ReactNode {
  const [copied, setCopied] = useState<boolean>();
  return (
    <button
      onClick={() =>
        void copy(text()).then(
          () => setCopied(true),
          () => setCopied(false),
        )
      }
      onBlur={() => setCopied(undefined)}
    >
      {copied ? <Check role="img" aria-label="Copied" /> : <Copy />} {copied === false ? "Could not copy" : label}
    </button>
  );
}
