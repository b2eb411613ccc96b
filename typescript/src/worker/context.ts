/** The API that a task gets as its second argument. */
import { hash, randomUUID } from "node:crypto";
import { Call } from "../durable/call.ts";
import { type DurableFunction, KNOWN, type Name, type Outcome } from "../durable/function.ts";
import { Inbox } from "../durable/inbox.ts";
import { AT_CHECKPOINT } from "../durable/journal.ts";
import { installPromiseHooks } from "../durable/promise-hooks.ts";
import { restoreValue, type Saved, saveValue } from "../durable/saved-values.ts";
import { type Step, type StepOptions, Steps } from "../durable/steps.ts";
import { Waits } from "../durable/waits.ts";
import { type Duration, InvalidDuration, toSeconds } from "../durations.ts";
import { NonRetryable, PayloadInvalid } from "../errors.ts";
import { encode, plain, requireInline } from "../json.ts";
import { errorOfJob } from "../refusals.ts";
import {
  type AnyTasks,
  type Arguments,
  type JobOptions,
  jobRequest,
  type PayloadOf,
  type ResultOf,
  type Target,
} from "../task.ts";
import type { Assignment, Move, Schemas } from "../wire.ts";
import type { Attempt } from "./attempt.ts";

export interface Message<Payload = unknown> {
  id: string;
  topic: string;
  payload: Payload;
}

export interface QuestionOptions {
  timeout: Duration;
  /** The name of the wait. The default is the question, which you then cannot reword. */
  name?: Name;
  /** The channel that is notified. */
  to?: string;
  /** Background for the person who answers. */
  note?: string;
  /** The interval of reminders. */
  remind?: Duration;
}

/** They are bound, so that `const { run, sleep } = ctx` works. */
const METHODS = [
  "log",
  "progress",
  "checkpoint",
  "run",
  "now",
  "uuid",
  "patched",
  "sleep",
  "event",
  "receive",
  "reply",
  "reject",
  "ask",
  "confirm",
  "call",
] as const;

function timeoutSeconds(timeout: Duration): number {
  return Math.max(toSeconds(timeout), 0.001);
}

/** `Tasks` has the generated types of the tasks that you call by name. */
export class Context<Tasks = AnyTasks> {
  readonly jobId: string;
  readonly attempt: number;
  /** How many attempts have failed. If it equals `maxRetries`, a failure of this attempt is final. */
  readonly failures: number;
  readonly maxRetries: number;
  readonly #job: Assignment;
  readonly #attempt: Attempt;
  readonly #patches = new Map<string, Promise<boolean>>();
  #parts: { owner: DurableFunction; steps: Steps; waits: Waits; inbox: Inbox } | undefined;
  /** How many calls the code had made when it first read `lastCheckpoint` outside a step. */
  #callsAtRead: number | undefined;
  /** The latest checkpoint that this attempt has saved outside a step. */
  #ownCheckpoint: { value: unknown } | undefined;

  constructor(attempt: Attempt) {
    installPromiseHooks();
    this.#attempt = attempt;
    this.#job = attempt.job;
    this.jobId = attempt.job.job_id;
    this.attempt = attempt.job.attempt;
    this.failures = attempt.job.failures;
    this.maxRetries = attempt.job.max_retries;
    for (const name of METHODS) Object.defineProperty(this, name, { value: this[name].bind(this), writable: true });
  }

  /** It is aborted after the job's timeout, on a cancellation, and when a shutdown interrupts the job. */
  get signal(): AbortSignal {
    return this.#attempt.signal;
  }

  /** An id that cannot be guessed and is the same in every attempt, so it can serve as an idempotency key. */
  get publicId(): string {
    this.#attempt.hasReadPublicId = true;
    return this.#job.public_id ?? this.jobId;
  }

  /** For a job of a schedule: the date and the interval that it works for. */
  get logicalTime(): Record<string, string> | undefined {
    if (this.#job.hides_logical_time)
      throw new NonRetryable("The result is cached for all dates, so the task must not read logicalTime.");
    return this.#job.logical_time;
  }

  /**
   * The checkpoint that an earlier attempt has saved, if any. If a loop of steps starts from it, every replay
   * gets the same value, and skips the saved steps instead.
   */
  get lastCheckpoint(): unknown {
    const { errors } = this.#attempt.task;
    const owner = this.#attempt.function;
    if (owner?.isInStep) return restoreValue(this.#job.checkpoint, errors);
    this.#callsAtRead ??= owner?.callCount ?? 0;
    return restoreValue(this.#firstCheckpoint, errors);
  }

  /** Adds a line to the job's log, like `console.log`. A replay does not repeat its lines. */
  log(...values: unknown[]): void {
    if (!this.#attempt.isReplaying) this.#attempt.output.log(...values);
  }

  /** Shows how far the job is, as a fraction from 0 to 1. */
  progress(fraction: number | null, message?: string): void {
    this.#attempt.noteProgress();
    this.#attempt.output.progress(fraction, message);
  }

  /** Saves up to 16 KiB, which the next attempt gets as `lastCheckpoint`. */
  checkpoint(value: unknown): Promise<void> {
    const { secrets, task } = this.#attempt;
    const owner = this.#attempt.function;
    const hasCalled = owner && owner.callCount > (this.#callsAtRead ?? Infinity);
    const keep = hasCalled
      ? () => owner.keepCheckpoint(saveValue(restoreValue(this.#job.checkpoint, task.errors), secrets))
      : undefined;
    return this.#start("checkpoint", async () => {
      const saved = saveValue(value, secrets);
      if (!owner?.isInStep) this.#ownCheckpoint = { value: saved };
      await this.#attempt.saveCheckpoint(saved, keep);
    });
  }

  /** Runs a step with retries, and saves its result. A replay returns the result without running the step. */
  run<Result>(name: Name, step: (step: Step) => Result, options: StepOptions = {}): Promise<Saved<Awaited<Result>>> {
    return this.#work(name, () => this.#durable.steps.run(name, step, options) as Promise<Saved<Awaited<Result>>>);
  }

  /** Returns the current time, and the same time in a replay. */
  now(): Promise<Date> {
    return this.#work(
      "now",
      () => this.#durable.steps.run("now", () => new Date(this.#attempt.now()), {}, KNOWN.time) as Promise<Date>,
    );
  }

  /** Returns a random UUID, and the same UUID in a replay. */
  uuid(): Promise<string> {
    return this.#work(
      "uuid",
      () => this.#durable.steps.run("uuid", () => randomUUID(), {}, KNOWN.random) as Promise<string>,
    );
  }

  /** Returns false for the jobs that have passed this point before the call was added, and true for all others. */
  patched(name: string): Promise<boolean> {
    const decide = async () => {
      const { owner, steps } = this.#durable;
      const step = ["patched", name];
      await owner.loaded();
      return owner.takesPatch(step) && ((await steps.run(step, () => true, {}, KNOWN.time)) as boolean);
    };
    if (!this.#patches.has(name)) this.#patches.set(name, this.#work(name, decide)); // A job keeps its first answer.
    return this.#patches.get(name)!;
  }

  /** Sleeps for a duration or until a time, without using a slot. */
  sleep(name: Name, duration: Duration | Date): Promise<void> {
    const sleep = async () => {
      const { waits, steps } = this.#durable;
      await waits.sleep(
        this.#nameOfSleep(name),
        toSeconds(duration instanceof Date ? duration.getTime() - this.#attempt.now() : duration),
      );
      steps.oweToken();
    };
    const call = Call.of(() => this.#guarded(sleep));
    this.#durable.owner.unawaited.addWait(name, call);
    return call;
  }

  /** Waits for the event `name`, or for the first of `events`. Returns null after the timeout. */
  event<Payload = unknown>(
    name: string,
    options: { timeout: Duration; events?: string[] },
  ): Promise<{ name: string; payload: Payload } | null> {
    const move = (): Move => ({
      kind: "wait",
      events: options.events ?? [name],
      seconds: timeoutSeconds(options.timeout),
    });
    return this.#wait(
      name,
      move,
      async (record) => record && { name: record.event!, payload: await this.#inline<Payload>(record.result) },
    );
  }

  /** Waits for the next message with the topic, by default `default`. Returns null after the timeout. */
  receive<Payload = unknown>(
    name: Name,
    options: { timeout: Duration; topic?: string | string[] },
  ): Promise<Message<Payload> | null> {
    const move = (): Move => ({
      kind: "receive",
      events: [options.topic ?? "default"].flat(),
      seconds: timeoutSeconds(options.timeout),
    });
    return this.#wait(
      name,
      move,
      (record) => record && { id: record.message_id!, topic: record.event!, payload: record.result as Payload },
    );
  }

  /** Answers a message. Its sender gets the value from `job.ask`. */
  reply(message: Message, value?: unknown): Promise<void> {
    return this.#work("reply", async () => this.#answer("reply", message, value));
  }

  reject(message: Message, reason: string): Promise<void> {
    return this.#work("reply", async () => this.#answer("reject", message, this.#attempt.secrets.mask(reason)));
  }

  /** Asks a person. The cluster checks the answer against the JSON Schema. Returns null after the timeout. */
  ask<Value = unknown>(
    question: string,
    options: QuestionOptions & { schema: object },
  ): Promise<{ value: Value; by: string; at: Date } | null> {
    return this.#ask(
      question,
      options,
      (record) => record && { value: record.result as Value, by: record.by ?? "", at: new Date(record.ended_at!) },
    );
  }

  /** Asks a person for Yes or No. Returns false after the timeout. */
  confirm(question: string, options: QuestionOptions): Promise<boolean> {
    return this.#ask(question, { ...options, schema: { type: "boolean" } }, (record) => record?.result === true);
  }

  /** Runs a task of any language as a child job, and waits for its result. Throws a JobError if it has none. */
  call<T extends Target<Tasks>>(
    name: Name,
    task: T,
    ...[payload, options]: Arguments<PayloadOf<Tasks, T>, JobOptions>
  ): Promise<ResultOf<Tasks, T>> {
    return this.#work(name, async () => {
      const { owner, waits } = this.#durable;
      const json = payload === undefined ? undefined : this.#attempt.secrets.unresolve(plain(payload));
      const move: Move = { kind: "call", known: 1, value: { job: jobRequest(task, json, options), reads_json: true } };
      const record = await waits.wait(waits.claim(name, move), move);
      owner.requireAccepted(record);
      const outcome = record!.result as Schemas["CallOutcome"];
      if ((outcome.status ?? "completed") === "completed") return this.#inline<ResultOf<Tasks, T>>(outcome.output);
      const error = errorOfJob(outcome.id, outcome);
      owner.finalErrors.add(error);
      throw error;
    });
  }

  get #durable() {
    const owner = this.#attempt.durable();
    if (!this.#parts) {
      const waits = new Waits(owner);
      this.#parts = { owner, steps: new Steps(owner), waits, inbox: new Inbox(owner, waits) };
    }
    return this.#parts;
  }

  /** The checkpoint from which the code has begun this attempt. */
  get #firstCheckpoint(): unknown {
    const kept = this.#attempt.function?.journal.checkpointRead;
    return kept ? kept.value : this.#job.checkpoint;
  }

  /**
   * If the code has only slept since it read `lastCheckpoint`, a replay begins at the latest checkpoint and
   * leaves out earlier sleeps. So such a sleep is named after the checkpoint that precedes it.
   */
  #nameOfSleep(name: Name): Name {
    const { callCount, journal } = this.#durable.owner;
    if (callCount !== this.#callsAtRead) return name;
    const after = (value: unknown) =>
      [name, `${AT_CHECKPOINT} ${hash("sha256", encode([value])).slice(0, 12)})`].flat();
    if (this.#ownCheckpoint) return after(this.#ownCheckpoint.value);
    const resumed = after(this.#firstCheckpoint);
    return journal.checkpointSleeps.has(encode(resumed)) ? resumed : [name, `${AT_CHECKPOINT} 0)`].flat();
  }

  /** Starts a step, a called job or a checkpoint, which the function finishes even if the code does not await it. */
  #start<Result>(name: Name, work: () => Promise<Result>): Promise<Result> {
    const call = Call.of(work);
    this.#attempt.function?.unawaited.addWork(name, call);
    return call;
  }

  #work<Result>(name: Name, work: () => Promise<Result>): Promise<Result> {
    return this.#start(name, () => this.#guarded(work));
  }

  /** A handler gets a call's saved failure, and the errors that bad data causes. Any other error is a mistake in the code. */
  async #guarded<Result>(work: () => Promise<Result>): Promise<Result> {
    const { owner } = this.#durable;
    try {
      return await work();
    } catch (error) {
      if (error instanceof PayloadInvalid || error instanceof InvalidDuration) owner.finalErrors.add(error);
      if (owner.isInStep || owner.finalErrors.has(error as object)) throw error;
      return owner.failPastHandlers(error as Error);
    }
  }

  #wait<Result>(
    name: Name,
    move: () => Move,
    read: (record: Outcome | null) => Result | Promise<Result>,
  ): Promise<Result> {
    const { owner, inbox, steps } = this.#durable;
    try {
      return inbox.wait(name, move(), (record) => {
        owner.requireAccepted(record);
        steps.oweToken();
        return read(record);
      });
    } catch (error) {
      return Call.of(() => this.#guarded(() => Promise.reject(error)));
    }
  }

  #ask<Result>(text: string, options: QuestionOptions & { schema: object }, read: (record: Outcome | null) => Result) {
    const { schema, to, note, remind = 0 } = options;
    const move = (): Move => ({
      kind: "wait",
      question: { text, schema, to, note, remind_seconds: toSeconds(remind) },
      seconds: timeoutSeconds(options.timeout),
    });
    return this.#wait(options.name ?? text, move, read);
  }

  async #inline<Value>(value: unknown): Promise<Value> {
    try {
      return requireInline(value) as Value;
    } catch (error) {
      return this.#durable.owner.failPastHandlers(error as Error);
    }
  }

  /** The move is sent inside a step, so that a replay does not repeat it. */
  async #answer(kind: "reply" | "reject", { id }: Message, value: unknown): Promise<void> {
    const { owner, steps } = this.#durable;
    const name = ["reply", id];
    this.#attempt.secrets.requireNoneInResult(encode(value), "The reply");
    await steps.run(name, () => owner.send({ kind, name, wait: Number(id), value }).then(() => null), {});
  }
}
