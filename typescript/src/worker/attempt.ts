/** Runs one attempt of a job, and reports how it has ended. */
import { DurableFunction, HandedBack, type Name, Suspended } from "../durable/function.ts";
import { currentAttempt } from "../durable/promise-hooks.ts";
import { describe } from "../durable/saved-errors.ts";
import { TIMER_MS_MAX } from "../durations.ts";
import {
  NonRetryable,
  PayloadInvalid,
  ReplayDiverged,
  RequestRefused,
  RetryLater,
  Stopped,
  type StopReason,
} from "../errors.ts";
import { encode, requireInline } from "../json.ts";
import { currentSecrets, isUnresolved, NO_SECRETS, Secrets } from "../secrets.ts";
import type { Task } from "../task.ts";
import { type Assignment, JOB_LOST, type Schemas } from "../wire.ts";
import { Context } from "./context.ts";
import type { Link } from "./link.ts";
import { LiveOutput } from "./live-output.ts";
import type { Slots } from "./slots.ts";

const DIVERGED_SECONDS = 60;
/** A handler that still runs so long after its stop is abandoned. */
export const HUNG_SECONDS = 30;

/** What an attempt needs to know about its worker. */
export interface Host {
  readonly link: Link;
  readonly slots: Slots;
  readonly release: string;
  /** How long new work waits for other branches of a replay to reach their saved steps. */
  readonly replayPatienceMs: number;
  isStopping: boolean;
  /** Whether idle functions should leave at once. */
  readonly isCrowded: boolean;
  /** Whether the cluster certainly still counts the worker as alive. */
  readonly isInContact: boolean;
  /** In a test, it returns the code that runs in place of a step. */
  standIn?(step: Name): (() => unknown) | undefined;
  /** In a test, it returns the time on a clock that jumps over waits. */
  now?(): number;
  onFailure(job: Assignment, failure: Schemas["FailRequest"], error: unknown): void;
}

export class Attempt {
  readonly job: Assignment;
  readonly task: Task;
  readonly host: Host;
  readonly link: Link;
  readonly output = new LiveOutput(this);
  /** From this time on, a waiting function leaves, so that its wait does not run into the timeout. */
  readonly halfTimeAt: number;
  secrets = NO_SECRETS;
  stopReason: StopReason | undefined;
  hasReadPublicId = false;
  /** The handler has ignored its stop. JavaScript cannot end it, but it can save nothing more. */
  isAbandoned = false;
  /** The handler has returned, and its unawaited work has ended. */
  isCompleting = false;

  readonly #stop = new AbortController();
  readonly #lost = new AbortController();
  readonly #halted = Promise.withResolvers<never>();
  readonly #hung = Promise.withResolvers<never>();
  #hungTimer: NodeJS.Timeout | undefined;
  #progressTimer: NodeJS.Timeout | undefined;
  #isStalled = false;
  #awaitsSlot = false;
  #function: DurableFunction | undefined;
  #slot: Promise<boolean> | undefined;
  #slotlessSince: number | undefined;
  #slotlessMs = 0;
  #hasEnded = false;
  #hasCheckpoint: boolean;
  #lastCheckpoint: Promise<unknown> = Promise.resolve();

  constructor(job: Assignment, task: Task, host: Host) {
    this.job = job;
    this.task = task;
    this.host = host;
    this.link = host.link;
    this.halfTimeAt = performance.now() + (job.timeout_seconds * 500 || Infinity);
    this.#hasCheckpoint = job.checkpoint !== undefined;
    this.#halted.promise.catch(() => {});
  }

  /** It is aborted when the task must stop. */
  get signal(): AbortSignal {
    return this.#stop.signal;
  }

  /** It is aborted when the cluster wants no more requests about this attempt. */
  get lost(): AbortSignal {
    return this.#lost.signal;
  }

  /** The durable function, once the task has become one. */
  get function(): DurableFunction | undefined {
    return this.#function;
  }

  get isReplaying(): boolean {
    return this.#function?.isReplaying ?? false;
  }

  get slotlessMs(): number {
    return this.#slotlessMs + (this.#slotlessSince === undefined ? 0 : performance.now() - this.#slotlessSince);
  }

  async run(): Promise<void> {
    const { timeout_seconds } = this.job;
    const hasTimer = timeout_seconds > 0 && timeout_seconds * 1000 <= TIMER_MS_MAX;
    const timer = hasTimer ? setTimeout(() => this.stop("timeout"), timeout_seconds * 1000) : undefined;
    const [outcome] = await Promise.allSettled([Promise.race([this.#execute(), this.#hung.promise])]);
    clearTimeout(timer);
    clearTimeout(this.#hungTimer);
    this.#hasEnded = true;
    this.output.close();
    this.freeSlot();
    await this.#lastCheckpoint;
    try {
      if (this.stopReason === "lost") return;
      if (this.stopReason === "timeout" && !(outcome.status === "rejected" && outcome.reason instanceof Suspended)) {
        const error = this.#isStalled
          ? `made no progress within its progress_timeout of ${this.job.progress_timeout_seconds} s`
          : `ran longer than its timeout of ${timeout_seconds} s`;
        await this.#fail({ error_type: "timeout", error });
      } else {
        await (outcome.status === "fulfilled" ? this.#complete(outcome.value) : this.#reportError(outcome.reason));
      }
    } catch (error) {
      if (!this.#isLoss(error)) throw error;
    } finally {
      if (this.#function?.sequencer.isActive) this.stop("lost"); // This ends the steps that have lost a race.
    }
  }

  /** Asks the task to end. The first reason decides the report, unless no report is wanted. */
  stop(reason: StopReason): void {
    if (this.#hasEnded && reason !== "lost") return;
    if (reason === "lost") this.#lost.abort(new Stopped(reason));
    if (reason === "lost" || !this.stopReason) this.stopReason = reason;
    if (this.#function?.sequencer.hasOpenCalls) this.#function.sequencer.halt(new Stopped(reason));
    this.#stop.abort(new Stopped(reason));
    if (!this.#hasEnded) this.#hungTimer ??= setTimeout(() => this.#abandon(), HUNG_SECONDS * 1000).unref();
  }

  /** Tells a durable function that a wait has ended, or that the worker stops. */
  wake(): void {
    this.#function?.wake();
  }

  /** Returns the durable function of this attempt. The first call declares it to the cluster. */
  durable(): DurableFunction {
    if (!this.#function) {
      this.#function = new DurableFunction(this);
      void this.#function.sequencer.halted.then(this.#halted.reject);
      if (this.#hasEnded) this.#function.sequencer.halt(new Stopped("lost"));
    }
    return this.#function;
  }

  async takeSlot(): Promise<boolean> {
    if (this.#hasEnded) return false;
    this.#slotlessMs = this.slotlessMs;
    this.#slotlessSince = undefined;
    this.#awaitsSlot = true;
    const isTaken = await (this.#slot ??= this.host.slots.take());
    this.#awaitsSlot = false;
    this.noteProgress();
    return isTaken;
  }

  /** Restarts the progress timeout. It is paused while the function waits, or waits for a slot. */
  noteProgress(): void {
    const ms = (this.job.progress_timeout_seconds ?? 0) * 1000;
    if (!ms || ms > TIMER_MS_MAX || this.#hasEnded) return;
    clearTimeout(this.#progressTimer);
    const stall = () => {
      if (this.#awaitsSlot) return;
      this.#isStalled = !this.stopReason;
      this.stop("timeout");
    };
    this.#progressTimer = setTimeout(stall, ms);
  }

  freeSlot(): void {
    clearTimeout(this.#progressTimer);
    void this.#slot?.then((isTaken) => isTaken && this.host.slots.give());
    this.#slot = undefined;
    this.#slotlessSince ??= performance.now();
  }

  /** Checkpoints are sent in order, and before the attempt's end is reported. */
  async saveCheckpoint(checkpoint: unknown, first?: () => Promise<void>): Promise<void> {
    if (this.#hasEnded) throw new Stopped("lost");
    this.secrets.requireNoneInResult(encode(checkpoint), "The checkpoint");
    this.noteProgress();
    const saving = this.#lastCheckpoint
      .then(first)
      .then(() => this.link.report(this.job, "checkpoint", { checkpoint }, this.lost));
    this.#lastCheckpoint = saving.catch((error) => (this.#isLoss(error) ? this.stop("lost") : this.output.log(error)));
    await saving;
    this.#hasCheckpoint = true;
  }

  describe(error: unknown): { type: string; message: string } {
    return describe(error, (text) => this.secrets.mask(text));
  }

  now(): number {
    return this.host.now?.() ?? Date.now();
  }

  #abandon(): void {
    this.isAbandoned = true;
    this.#hung.reject(this.signal.reason);
  }

  async #execute(): Promise<unknown> {
    if (this.host.isStopping || !(await this.takeSlot())) throw new HandedBack();
    const payload = await this.#readPayload();
    if (this.job.has_steps) await this.durable().loaded();
    if (this.#function?.sequencer.haltReason) throw this.#function.sequencer.haltReason;
    if (this.stopReason) throw new HandedBack();
    const handle = () => this.task.handler(payload as never, new Context<never>(this));
    const returned = currentSecrets.run(this.secrets === NO_SECRETS ? undefined : this.secrets, () =>
      currentAttempt.run(this, () => Promise.try(handle)),
    );
    const code = returned.then(async (output) => {
      await this.#function?.unawaited.finish();
      this.isCompleting = true;
      return output;
    });
    const [outcome] = await Promise.allSettled([Promise.race([code, this.#halted.promise])]);
    await this.#function?.finish(outcome);
    if (outcome.status === "rejected") throw outcome.reason;
    return outcome.value;
  }

  async #readPayload(): Promise<unknown> {
    const { payload, has_payload } = this.job;
    if (!has_payload) return undefined;
    if (!isUnresolved(payload)) return requireInline(payload);
    try {
      this.secrets = new Secrets(await this.link.readSecrets(this.job, this.signal));
    } catch (error) {
      if (error instanceof RequestRefused && error.code === "unknown_secret") throw new NonRetryable(error.message);
      throw new RetryLater("5s", `The secrets cannot be read: ${this.describe(error).message}`);
    }
    return this.secrets.resolve(payload);
  }

  /** A refused output fails the job for good, because a retry would repeat it. A durable function waits for a fix. */
  async #complete(output: unknown): Promise<void> {
    try {
      if (this.secrets !== NO_SECRETS) this.secrets.requireNoneInResult(encode(output), "It");
      await this.#report("complete", {
        output,
        log: this.output.text || undefined,
        saw_stop: this.stopReason === "cancelled" || undefined,
      });
    } catch (error) {
      if (this.#isLoss(error)) return;
      const message = `The output was refused. ${this.describe(error).message}`;
      if (this.#function) return this.#reportError(new ReplayDiverged(message));
      const isTooLarge = error instanceof RequestRefused && error.code.endsWith("too_large");
      const error_type = isTooLarge ? "output_too_large" : PayloadInvalid.name;
      await this.#fail({ error_type, error: message, retryable: false }, error);
    }
  }

  async #reportError(error: unknown): Promise<void> {
    if (error instanceof Suspended) return;
    if (this.stopReason === "cancelled") {
      return this.#fail({
        error_type: "cancelled",
        error: "The attempt was stopped at the cluster's request.",
        retryable: false,
      });
    }
    const mayRestart = this.job.max_retries > 0 || this.#hasCheckpoint || this.#function?.hasProgress;
    if (error instanceof HandedBack || (this.stopReason === "shutdown" && mayRestart))
      return this.#report("release", {});
    if (this.stopReason === "shutdown") {
      return this.#fail({
        error_type: "worker_stopped",
        error: "The worker shut down, and the job must not run twice.",
        retryable: false,
      });
    }
    const { type, message } = this.describe(error);
    const failure = { error_type: type, error: message || type };
    if (error instanceof ReplayDiverged)
      return this.#fail({ ...failure, postpones: true, retry_after_seconds: DIVERGED_SECONDS }, error);
    const isFinal = error instanceof NonRetryable || this.#function?.finalErrors.has(error as object);
    if (error instanceof RetryLater && !isFinal) {
      return this.#fail(
        { ...failure, error_type: "retry_later", postpones: true, retry_after_seconds: error.seconds },
        error,
      );
    }
    this.output.log(error);
    return this.#fail({ ...failure, retryable: !isFinal }, error);
  }

  #fail(failure: Schemas["FailRequest"], error?: unknown): Promise<void> {
    this.host.onFailure(this.job, failure, error);
    return this.#report("fail", { ...failure, log: this.output.text || undefined });
  }

  #report(verb: "complete" | "fail" | "release", body: object): Promise<void> {
    const slotless_seconds = this.#function && this.slotlessMs / 1000;
    return this.link.report(
      this.job,
      verb,
      { ...body, slotless_seconds, read_public_id: this.hasReadPublicId || undefined },
      this.lost,
    );
  }

  #isLoss(error: unknown): boolean {
    return this.lost.aborted || (error instanceof RequestRefused && JOB_LOST.has(error.code));
  }
}
