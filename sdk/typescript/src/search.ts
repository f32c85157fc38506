/**
 * Finds the record that ends the process, which never gets to report its failure. This is a pure
 * state machine.
 *
 * A member that inherits a range from a crashed one announces each of its first records, so that
 * the group can count a crash against exactly that record. After those, it commits at intervals
 * that grow with the distance covered. Each further crash thus leaves the committed position closer
 * to the record.
 */

/** The number of announced records per slice, and the ratio of distance to interval. */
const narrowing = 32;

/** What must happen before a record is handled: nothing, a commit, or a commit that names it. */
export type Precaution = "proceed" | "checkpoint" | "announce";

export class CrashSearch {
  #generation = -1n;
  #slices: Map<string, { seen: number; due: number }> | undefined;
  #announced = false;

  /**
   * Starts the search if the member may have inherited a range. A rebalance resets it only for the
   * slices that the member has lost, because another owner may crash before they return.
   */
  observe({ interrupted, generation }: { interrupted: boolean; generation: bigint }, owned: readonly string[]): void {
    if (interrupted) this.#slices ??= new Map();
    if (generation <= this.#generation) return;
    this.#generation = generation;
    for (const slice of this.#slices?.keys() ?? []) if (!owned.includes(slice)) this.#slices?.delete(slice);
  }

  /** Returns the precaution for the next record. Call it once for each. */
  next(slice: string): Precaution {
    if (!this.#slices) return "proceed";
    const progress = this.#slices.get(slice) ?? { seen: 0, due: 0 };
    this.#slices.set(slice, progress);
    const n = progress.seen++;
    const afterAnnounced = this.#announced;
    this.#announced = n < narrowing;
    if (this.#announced) return "announce";
    // Without a commit, a crash would be counted against the previous record.
    if (n < progress.due) return afterAnnounced ? "checkpoint" : "proceed";
    progress.due = n + 1 + Math.floor(n / narrowing);
    return "checkpoint";
  }
}
