/** A Kafka group can have any name. */
export function groupPath(topic: string, group: string): string {
  return `/groups/${topic}/${encodeURIComponent(group)}`;
}

/** Stands for all topics of a Kafka group. No topic can have this name. */
export const allTopics = "@kafka";

export function subjectPath(subject: string, version?: number): string {
  return `/schemas/subjects/${encodeURIComponent(subject)}${version ? `?version=${version}` : ""}`;
}

/**
 * The inverse of groupPath and subjectPath. The router decodes only some characters, so its
 * parameter would be ambiguous.
 */
export function nameOfPath(path: string): string {
  const encoded = path.split("/")[3] ?? "";
  try {
    return decodeURIComponent(encoded);
  } catch {
    return encoded; // typed by hand, such as 100%
  }
}
