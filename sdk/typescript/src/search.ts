/**
 * Finds the record that ends the process, which never gets to report its failure. This is a pure
 * state machine.
 *
 * In a range whose owners have crashed repeatedly, a member announces each of the first records, so
 * that the group can count a crash against exactly that record. After those, it commits at
 * intervals that grow with the distance covered. Each further crash thus leaves the committed
 * position closer to the record.
 *
 * The search of a range ends when it has passed the records that can have been in flight: at a
 * record that is newer than the crash, or after both a window of records and several commit
 * intervals.
 */

import { maxWindow, overlaps, overlapsAny } from "./scheduler.js";

/** The number of announced records, and the ratio of distance to interval. */
const narrowing = 32;
/** The least duration of a search, in commit intervals. */
const searchedIntervals = 10;

/** What must happen before a record is handled: nothing, a commit, or a commit that names it. */
export type Precaution = "proceed" | "checkpoint" | "announce";

interface Progress {
  readonly began: number;
  /** The ranges that divide the announcements and the window between them. */
  readonly sharers: number;
  seen: number;
  due: number;
  /** The commits of the search when `due` was set. */
  commits: number;
}

export class CrashSearch {
  readonly #durationMs: number;
  readonly #concurrent: boolean;
  /** Each with the latest append time that the record can have. */
  readonly #suspects = new Map<string, number>();
  readonly #slices = new Map<string, Progress>();
  #generation = -1n;
  #commits = 0;
  #announced = false;

  constructor(commitEveryMs: number, concurrency: number) {
    this.#durationMs = searchedIntervals * commitEveryMs;
    this.#concurrent = concurrency > 1;
  }

  /** The group forgets a suspect with the first commit, so the member keeps it while it owns it. */
  observe(generation: bigint, owned: readonly string[], suspects: ReadonlyMap<string, number>): void {
    if (generation < this.#generation) return; // responses arrive in any order
    if (generation > this.#generation) {
      for (const known of [this.#suspects, this.#slices]) {
        for (const slice of known.keys()) if (!overlapsAny(slice, owned)) known.delete(slice);
      }
    }
    this.#generation = generation;
    for (const [slice, crashed] of suspects) this.#suspects.set(slice, crashed);
  }

  /** Returns the precaution for the next record. Call it once for each. */
  next(slice: string, appended: number, now: number): Precaution {
    const progress = this.#findProgress(slice, appended, now);
    // Without a commit, a crash would be counted against the previous record.
    let precaution: Precaution = this.#announced ? "checkpoint" : "proceed";
    if (progress && progress.seen * progress.sharers < narrowing) precaution = "announce";
    else if (progress?.commits === this.#commits && progress.seen >= progress.due) precaution = "checkpoint";
    this.#announced = precaution === "announce";
    if (precaution !== "proceed") this.#commits++;
    if (!progress) return precaution;
    // A commit covers all ranges.
    if (progress.commits !== this.#commits) progress.due = progress.seen + 1 + Math.floor(progress.seen / narrowing);
    progress.commits = this.#commits;
    progress.seen++;
    return precaution;
  }

  /** Returns nothing if the record is not searched. Its range can descend from a suspect. */
  #findProgress(slice: string, appended: number, now: number): Progress | undefined {
    if ([...this.#suspects].some(([suspect, crashed]) => appended <= crashed && overlaps(slice, suspect))) {
      const sharers = this.#concurrent ? this.#suspects.size : 1;
      const progress = this.#slices.get(slice) ?? { began: now, sharers, seen: 0, due: 0, commits: 0 };
      this.#slices.set(slice, progress);
      if (progress.seen * progress.sharers < maxWindow || now - progress.began < this.#durationMs) return progress;
    }
    this.#suspects.delete(slice);
    return undefined;
  }
}
