import type { Mark, Member } from "./member.js";
import type { Task } from "./scheduler.js";

/** How a record has ended. It is abandoned after an eviction or a stop. */
export type Outcome = "handled" | "dead" | "abandoned";

/** Makes the next attempt at a record. A number is the backoff before another, in milliseconds. */
export type Job = () => Promise<Outcome | number>;

async function runJob(task: Task<Mark>): ReturnType<Job> {
  if (task.repeatsBackoff) return task.turnaroundMs ?? 0;
  const start = performance.now();
  const result = await (task.job as Job)();
  if (typeof result === "number") task.turnaroundMs = performance.now() - start + result;
  return result;
}

/** Runs the attempts that a member's state machine starts. */
export class Workers {
  /** No further attempt starts. */
  halted = false;
  failure: { readonly error: unknown } | undefined;
  readonly #onChange: () => void;
  readonly #running = new Set<Promise<void>>();
  readonly #backoffs = new Set<ReturnType<typeof setTimeout>>();

  /** `onChange` is called when an attempt has ended. */
  constructor(onChange: () => void) {
    this.#onChange = onChange;
  }

  startTasks(state: Member<unknown>): void {
    while (!this.halted && !state.lost) {
      const task = state.tasks.start();
      if (!task) return;
      const attempt = this.#runAttempt(state, task).then(() => {
        this.#running.delete(attempt);
        this.startTasks(state);
        this.#onChange();
      });
      this.#running.add(attempt);
    }
  }

  /** Waits until no attempt runs. */
  async drain(): Promise<void> {
    while (this.#running.size > 0) await Promise.all(this.#running);
  }

  /** Drains, and gives up the tasks that back off. The loop or the membership has ended. */
  async abandon(): Promise<void> {
    await this.drain();
    for (const timer of this.#backoffs) clearTimeout(timer);
    this.#backoffs.clear();
  }

  async #runAttempt(state: Member<unknown>, task: Task<Mark>): Promise<void> {
    try {
      const result = await runJob(task);
      if (typeof result === "number") this.#backOff(state, task, result);
      else if (result !== "abandoned") state.finishTask(task);
      else if (!state.lost) this.halted = true; // an evicted member rejoins instead
    } catch (error) {
      this.failure ??= { error };
      this.halted = true;
    }
  }

  #backOff(state: Member<unknown>, task: Task<Mark>, ms: number): void {
    state.tasks.backOff(task);
    const timer = setTimeout(() => {
      this.#backoffs.delete(timer);
      state.tasks.retry(task);
      this.startTasks(state);
    }, ms);
    this.#backoffs.add(timer);
  }
}
