/** Finishes the steps and called jobs that are open when a function returns, and warns of what is left undone. */
import { setImmediate as nextTurn } from "node:timers/promises";
import type { Call } from "./call.ts";
import { type DurableFunction, type Name, nameText } from "./function.ts";
import { onSettled } from "./promise-hooks.ts";

export class Unawaited {
  readonly #function: DurableFunction;
  readonly #work = new Set<Call<unknown>>();
  readonly #waits = new Map<Call<unknown>, Name>();
  readonly #failures: { call: Call<unknown>; name: Name; error: unknown }[] = [];
  #resume: (() => void) | undefined;

  constructor(owner: DurableFunction) {
    this.#function = owner;
  }

  get openCalls(): Call<unknown>[] {
    return [...this.#work, ...this.#waits.keys()].filter((call) => call.isOpen);
  }

  /** Notes a step, a called job or a checkpoint. */
  addWork(name: Name, call: Call<unknown>): void {
    if (this.#function.isInStep) return;
    if (this.#function.attempt.isCompleting)
      this.#warn(`${nameText(name)} was not started, because the job had ended.`);
    this.#function.inbox?.noteCall(call);
    this.#work.add(call);
    call.watch().catch((error) => this.#failures.push({ call, name, error }));
    onSettled(call, () => {
      this.#work.delete(call);
      this.wake();
    });
  }

  /** Notes a sleep, or a wait for an event, a message or an answer. */
  addWait(name: Name, call: Call<unknown>): void {
    this.#function.inbox?.noteCall(call);
    this.#waits.set(call, name);
    onSettled(call, () => this.#waits.delete(call));
  }

  /** Work has ended, or may have lost a race. */
  wake(): void {
    this.#resume?.();
  }

  /** Resolves when only waits and the direct losers of races are open. */
  async finish(): Promise<void> {
    await this.#workEnded();
    await this.#function.inbox?.giveBack();
    await this.#workEnded();
    for (const { call, name, error } of this.#failures) if (call.isIgnored) this.warnOfError(nameText(name), error);
    const { output } = this.#function.attempt;
    for (const [call, name] of this.#waits) {
      if (call.isRead) output.log(`The job has ended during the wait ${nameText(name)}, so no code after it has run.`);
    }
  }

  warnOfError(subject: string, error: unknown): void {
    const { type, message } = this.#function.attempt.describe(error);
    this.#warn(`${subject} has failed, and no code has handled the error: ${type}: ${message}`);
  }

  async #workEnded(): Promise<void> {
    for (;;) {
      await nextTurn(); // The code that has got a result makes its next call.
      if (this.#work.values().every((call) => call.isLost)) return;
      await new Promise<void>((resolve) => (this.#resume = resolve));
    }
  }

  #warn(problem: string): void {
    const { job, output, secrets } = this.#function.attempt;
    output.log(problem);
    process.emitWarning(secrets.mask(`Job ${job.job_id} (${job.name}): ${problem}`), "QuorateWarning");
  }
}
