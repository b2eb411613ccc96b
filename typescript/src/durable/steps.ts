/** Runs the tries of steps, and saves their outcomes. */
import { hash } from "node:crypto";
import { type Duration, TIMER_MS_MAX, toMs } from "../durations.ts";
import { NonRetryable, PayloadInvalid, ReplayDiverged, RetryLater } from "../errors.ts";
import { encode } from "../json.ts";
import type { Move, Schemas } from "../wire.ts";
import {
  currentStep,
  type DurableFunction,
  HandedBack,
  KNOWN,
  type Name,
  nameText,
  type Outcome,
  plainName,
} from "./function.ts";
import type { SavedRecord } from "./journal.ts";
import { describe, restoreError, saveError } from "./saved-errors.ts";
import { restoreValue, saveValue } from "./saved-values.ts";

const RECORDS_MAX = 10_000;
const RESULT_BYTES_MAX = 4 << 20;
const RESULT_REFUSED = "ResultRefused";

export interface Step {
  /** An idempotency key that is the same in every try of this step. */
  readonly key: string;
  /** It is aborted after the step's timeout, and when the attempt must stop. */
  readonly signal: AbortSignal;
}

export interface StepOptions {
  /** The default is the job's `max_retries`. */
  max_retries?: number;
  /** The time limit of one try. */
  timeout?: Duration;
}

interface Plan {
  name: Name;
  code: (step: Step) => unknown;
  maxRetries: number;
  timeoutMs: number;
  known: number | undefined;
}

/** A token of the job's rate limits. The steps that begin after the same wait share one. */
interface Token {
  isTaken: boolean;
  request?: Promise<number>;
}

const warnedClasses = new Set<string>();

/** Runs a step as a part of the running step. It saves nothing, but has an idempotency key of its own. */
function runInside(name: Name, code: (step: Step) => unknown): unknown {
  const outer = currentStep.getStore()!;
  const count = (outer.uses.get(encode(name)) ?? 0) + 1;
  outer.uses.set(encode(name), count);
  const step = {
    owner: outer.owner,
    signal: outer.signal,
    uses: new Map<string, number>(),
    get key() {
      return hash("sha256", `${outer.key} ${count} ${encode(name)}`).slice(0, 32);
    },
  };
  return currentStep.run(step, code, step);
}

export class Steps {
  readonly #function: DurableFunction;
  #token: Token = { isTaken: true }; // The start of the job has taken one.

  constructor(owner: DurableFunction) {
    this.#function = owner;
  }

  oweToken(): void {
    this.#token = { isTaken: false };
  }

  async run(given: Name, code: (step: Step) => unknown, options: StepOptions, known?: number): Promise<unknown> {
    if (typeof code !== "function")
      throw new NonRetryable('A step needs a function, as in ctx.run("mail", () => send(to)).');
    if (this.#function.isInStep) return runInside(given, code);
    const { attempt, finalErrors } = this.#function;
    const timeoutMs = options.timeout === undefined ? Infinity : toMs(options.timeout);
    const name = this.#function.claim(given);
    const plan = {
      name,
      code: attempt.host.standIn?.(name) ?? code,
      maxRetries: options.max_retries ?? attempt.job.max_retries,
      timeoutMs,
      known,
    };
    const token = known ? { isTaken: true } : this.#token;
    const outcome = await this.#function.call(name, ["step"], (began, begun) =>
      this.#runTries(plan, token, began, begun),
    );
    token.isTaken = true;
    if (outcome.status === "completed") return restoreValue(outcome.result, attempt.task.errors);
    const error = restoreError(outcome.result as Schemas["SavedError"], attempt.task.errors);
    finalErrors.add(error);
    throw error;
  }

  async #runTries(plan: Plan, token: Token, began: number, begun?: SavedRecord): Promise<Outcome> {
    const { journal } = this.#function;
    if (begun && begun.number > journal.acceptedUntil) this.#stopIfRefused(begun.result);
    let failures = (begun?.result as Schemas["RetryState"] | undefined)?.tries ?? 0;
    if (begun?.due_seconds) await this.#function.pause(0, { due: begun.due });
    if (begun) token = { isTaken: false };
    for (; ; began = journal.count) {
      await this.#prepare(plan.name, token);
      const startedAt = performance.now();
      const ended = await this.#try(plan, failures);
      const move = { ...ended, name: plan.name, began, seconds: (performance.now() - startedAt) / 1000 };
      const answer = await this.#function.send(move);
      if (move.kind === "tried") this.#stopIfRefused(move.value);
      if (move.kind !== "tried" && !answer.uses_no_retry) {
        return {
          number: answer.number ?? journal.count,
          status: move.kind as "completed" | "failed",
          result: move.value,
        };
      }
      if (!answer.uses_no_retry) failures = move.known!;
      await this.#function.pause(answer.seconds ?? 0, {
        mustSuspend: answer.suspends,
        isImposed: move.pause === undefined,
      });
      token = { isTaken: false };
    }
  }

  /** A step whose result was refused has had its effect. So it is neither repeated, nor does a handler see a failure. */
  #stopIfRefused(state: unknown): void {
    const { type, message } = (state ?? {}) as Partial<Schemas["RetryState"]>;
    if (type !== RESULT_REFUSED) return;
    const { job_id } = this.#function.attempt.job;
    const error = new ReplayDiverged(
      `${message} After the fix, \`quorate jobs retry ${job_id} --accept-changes\` runs the step again with the same key.`,
    );
    this.#function.sequencer.halt(error);
    throw error;
  }

  /** Returns when the step has its token, room for its result and a slot, and the attempt still owns the job. */
  async #prepare(name: Name, token: Token): Promise<void> {
    const { attempt, journal, sequencer } = this.#function;
    while (journal.needsTokens && !token.isTaken) {
      token.request ??= this.#askForToken(name, token);
      const seconds = await token.request;
      if (seconds) await this.#function.pause(seconds);
    }
    while (journal.roomPauseSeconds) {
      await this.#function.pause(journal.roomPauseSeconds);
      await journal.refresh();
    }
    if (journal.count >= RECORDS_MAX) {
      throw new NonRetryable(
        `${nameText(name)} was not started, because a job has at most ${RECORDS_MAX} steps and waits. Continue in a new job.`,
      );
    }
    if (!(await attempt.takeSlot())) throw new HandedBack();
    if (!attempt.host.isInContact) await this.#function.send({ kind: "close" }); // Only the job's owner may send a move.
    if (sequencer.haltReason) throw sequencer.haltReason;
  }

  async #askForToken(name: Name, token: Token): Promise<number> {
    const { seconds = 0 } = await this.#function.send({ kind: "token", name });
    token.isTaken = !seconds;
    token.request = undefined;
    return seconds;
  }

  /** Runs the step's code once, and returns the move that saves its outcome. */
  async #try(plan: Plan, failures: number): Promise<Move> {
    const { attempt, journal } = this.#function;
    let hasReadKey = false;
    const readKey = () => {
      hasReadKey = true;
      return journal.keys.of(plan.name);
    };
    let value: unknown;
    try {
      value = await this.#execute(plan, readKey);
    } catch (error) {
      const keeping = hasReadKey && journal.keys.keep(plan.name);
      if (keeping) await this.#function.send(keeping);
      attempt.signal.throwIfAborted(); // An interrupted try is no failure.
      return this.#failure(plan, error, failures);
    }
    const known = hasReadKey ? KNOWN.keyRead : attempt.hasReadPublicId ? KNOWN.publicIdRead : KNOWN.noKeyRead;
    try {
      return { kind: "completed", value: this.#saved(value), known: plan.known ?? known };
    } catch (error) {
      const message = `The step ${nameText(plan.name)} has run, but its result was refused. ${attempt.describe(error).message}`;
      const keeping = hasReadKey && journal.keys.keep(plan.name);
      if (keeping) await this.#function.send(keeping);
      const state = { type: RESULT_REFUSED, message, tries: failures, is_postponed: true };
      return { kind: "tried", value: state, known: failures, pause: 0 };
    }
  }

  async #execute({ name, code, timeoutMs }: Plan, readKey: () => string): Promise<unknown> {
    let { signal } = this.#function.attempt;
    const timedOut = Promise.withResolvers<never>();
    let timer: NodeJS.Timeout | undefined;
    if (timeoutMs <= TIMER_MS_MAX) {
      const limit = new AbortController();
      signal = AbortSignal.any([signal, limit.signal]);
      timer = setTimeout(() => {
        const error = new DOMException(
          `The step ${nameText(name)} ran longer than ${timeoutMs / 1000} s.`,
          "TimeoutError",
        );
        timedOut.reject(error);
        limit.abort(error);
      }, timeoutMs);
    }
    const step = {
      owner: this.#function,
      signal,
      uses: new Map<string, number>(),
      get key() {
        return readKey();
      },
    };
    try {
      return await currentStep.run(step, () => Promise.race([code(step), timedOut.promise]));
    } finally {
      clearTimeout(timer);
    }
  }

  #saved(value: unknown): unknown {
    const saved = saveValue(value, this.#function.attempt.secrets);
    const text = encode(saved);
    this.#function.attempt.secrets.requireNone(text, "The result");
    if (Buffer.byteLength(text) > RESULT_BYTES_MAX)
      throw new PayloadInvalid("It has more than 4 MiB. Store it elsewhere, and return its address.");
    return saved;
  }

  #failure({ name, maxRetries }: Plan, error: unknown, failures: number): Move {
    const { attempt } = this.#function;
    const mask = (text: string) => attempt.secrets.mask(text);
    const state = { ...describe(error, mask), tries: failures };
    if (error instanceof RetryLater)
      return { kind: "tried", value: { ...state, is_postponed: true }, known: failures, pause: error.seconds };
    const tries = failures + 1;
    attempt.output.log(`The step ${nameText(name)} has failed in try ${tries}:`, error);
    const isFinal = error instanceof NonRetryable;
    if (!isFinal && tries <= maxRetries) return { kind: "tried", value: { ...state, tries }, known: tries };
    const saved = { ...saveError(error, attempt.secrets), step: plainName(name) };
    this.#warnOfLostClass(error, restoreError(saved, attempt.task.errors));
    return { kind: "failed", value: saved, known: isFinal ? 0 : tries };
  }

  #warnOfLostClass(error: unknown, copy: Error): void {
    if (!(error instanceof Error) || error instanceof DOMException) return;
    const { task } = this.#function.attempt;
    const isUnrestorable = task.errors.some((each) => error instanceof each && !(copy instanceof each));
    if (!isUnrestorable && copy instanceof error.constructor) return;
    const { name } = error.constructor;
    const advice = isUnrestorable
      ? "This class cannot be restored, so test error.name instead of instanceof."
      : `For instanceof, add the option { errors: [${name}] } to the task.`;
    const warning = `The task ${task.name} gets a step's ${name} without its class. ${advice}`;
    if (!warnedClasses.has(warning)) process.emitWarning(warning, "QuorateWarning");
    warnedClasses.add(warning);
  }
}
