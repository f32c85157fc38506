import type { ReactNode } from "react";
import type { Token } from "./payload";

export function Highlighted({ tokens }: { tokens: Token[] }): ReactNode {
  return tokens.map(([kind, part], i) =>
    kind ? (
      <span key={i} className={`json-${kind}`}>
        {part}
      </span>
    ) : (
      part
    ),
  );
}
