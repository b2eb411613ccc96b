/** The worker: it polls for jobs and news, sends heartbeats, and shuts down gracefully. */
import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import { type Duration, TIMER_MS_MAX, toMs } from "../durations.ts";
import { decode } from "../json.ts";
import { decodeUnresolved, hasReference } from "../secrets.ts";
import type { Task } from "../task.ts";
import { type Connection, Transport } from "../transport.ts";
import type { Assignment, Schemas } from "../wire.ts";
import { Attempt, type Host, HUNG_SECONDS } from "./attempt.ts";
import { ClusterLink } from "./link.ts";
import { Registration } from "./registration.ts";
import { Slots } from "./slots.ts";

const SPEAKS = ["all_reports", "progress_timeouts", "secrets", "waking"];
const SIGNALS = ["SIGINT", "SIGTERM"] as const;
const POLL_SECONDS = 10;
const POLL_JOBS_MAX = 1_000;
const HEARTBEAT_MS_MAX = 3_000;
const IDLE_FUNCTIONS_MAX = 1_000;
const INTERRUPTED_MS = 3_000; // Interrupted jobs have this long to end.
const EXIT_MS = 10_000; // After a signal, the program has this long to end before hung handlers are killed with it.
const WARN_EVERY_MS = 30_000;

type Poll = Schemas["PollAnswer"];

export interface WorkerOptions extends Connection {
  tasks: Task[];
  /** How many jobs run at once. The default is 16. A function that waits uses no slot. */
  slots?: number;
  /** The default is the queues of the tasks. */
  queues?: string[];
  name?: string;
  labels?: Record<string, string>;
  /** The release of your code. The default is `QUORATE_RELEASE`. */
  release?: string;
  /** How long a stopping worker waits before it interrupts its jobs. By default, only their timeouts limit that. */
  grace?: Duration;
  /** If it is false, the worker ignores SIGTERM and SIGINT, and your program calls `stop`. */
  handleSignals?: boolean;
  logger?: Pick<Console, "info" | "warn">;
}

function keyOf({ job_id, attempt }: Schemas["AttemptAnswer"]): string {
  return `${job_id}/${attempt}`;
}

async function readPoll(response: Response): Promise<Poll> {
  const text = await response.text();
  const poll = decode(text) as Poll;
  if (!hasReference(text)) return poll;
  const { jobs } = decodeUnresolved(text) as Poll;
  return { ...poll, jobs: poll.jobs.map((job, index) => ({ ...job, payload: jobs[index]!.payload })) };
}

export class Worker {
  readonly #tasks: Map<string, Task>;
  readonly #logger: Pick<Console, "info" | "warn">;
  readonly #release: string | undefined;
  readonly #graceMs: number;
  readonly #handlesSignals: boolean;
  readonly #host: Host;
  readonly #registration: Registration;
  /** An attempt stays here until the cluster has acknowledged its end. */
  readonly #attempts = new Map<string, Attempt>();
  readonly #stopping = new AbortController();
  readonly #closed = new AbortController();
  readonly #drained = Promise.withResolvers<void>();
  readonly #interrupted = Promise.withResolvers<void>();
  #heartbeatDue = Promise.withResolvers<void>();
  #running: Promise<void> | undefined;
  #crash: { error: unknown } | undefined;
  #hasAbandoned = false;
  #warnedAt = -Infinity;

  constructor(options: WorkerOptions) {
    const { tasks, slots = 16, name = `${hostname()}-${process.pid}`, release = process.env.QUORATE_RELEASE } = options;
    this.#tasks = new Map(tasks.map((task) => [task.name, task]));
    if (this.#tasks.size < new Set(tasks).size) throw new TypeError("Two tasks of the worker have the same name.");
    this.#release = release || undefined;
    this.#logger = options.logger ?? console;
    this.#graceMs = options.grace === undefined ? Infinity : toMs(options.grace);
    this.#handlesSignals = options.handleSignals ?? true;
    const warn = (problem: string) => this.#warnOfOutage(problem);
    const transport = new Transport(options, Infinity, warn);
    const link = new ClusterLink(transport, this.#closed.signal, warn, () => this.#registration.id);
    const queues = options.queues ?? [...new Set(tasks.map((task) => task.options.queue ?? "default"))];
    const labels = { ...options.labels, ...(release && { "quorate.release": release }) };
    const offer = { name, slots, queues, labels, tasks: [...this.#tasks.keys()], speaks: SPEAKS };
    const registration = new Registration(transport, link, offer, this.#stopping.signal, () => this.#stopAll("lost"));
    const attempts = this.#attempts;
    this.#registration = registration;
    this.#host = {
      link,
      slots: new Slots(slots),
      release: release || `worker ${randomUUID()}`, // Without a release, only this worker is known to have this code.
      replayPatienceMs: 5_000,
      isStopping: false,
      get isCrowded() {
        return attempts.size > slots + IDLE_FUNCTIONS_MAX;
      },
      get isInContact() {
        return performance.now() - registration.confirmedAt < registration.ttlMs * 0.8;
      },
      onFailure: (job, failure) => {
        if (failure.error_type === "retry_later") return;
        this.#logger.warn(
          `Job ${job.job_id} (${job.name}), attempt ${job.attempt}: ${failure.error_type}: ${failure.error}`,
        );
      },
    };
  }

  /** Runs jobs until the worker is stopped. Throws if the cluster refuses the worker. */
  run(): Promise<void> {
    return (this.#running ??= this.#run());
  }

  /** Takes no more jobs, and resolves when the running jobs have ended. */
  async stop(): Promise<void> {
    this.#beginStop();
    await this.#running;
  }

  async #run(): Promise<void> {
    let isSignalled = false;
    const onSignal = () => {
      isSignalled = true;
      if (this.#host.isStopping) this.#interrupted.resolve();
      else this.#beginStop();
    };
    if (this.#handlesSignals) for (const signal of SIGNALS) process.on(signal, onSignal);
    try {
      await this.#serve();
    } finally {
      for (const signal of SIGNALS) process.off(signal, onSignal);
      this.#closed.abort();
      this.#stopAll("lost");
      await this.#registration.leave();
      // The socket or the timer of a hung handler would keep the process alive.
      if (isSignalled && (this.#hasAbandoned || this.#attempts.size)) setTimeout(() => process.exit(), EXIT_MS).unref();
    }
    if (this.#crash) throw this.#crash.error;
  }

  async #serve(): Promise<void> {
    const stopping = new Promise((resolve) => this.#stopping.signal.addEventListener("abort", resolve));
    await this.#guarded(this.#register());
    if (this.#host.isStopping) return;
    this.#logger.info(`Worker ${this.#registration.id} runs ${[...this.#tasks.keys()].join(", ")}.`);
    for (const loop of [this.#pollForJobs(), this.#pollForNews(), this.#sendHeartbeats()]) void this.#guarded(loop);
    await stopping;
    const timer = this.#graceMs <= TIMER_MS_MAX ? setTimeout(this.#interrupted.resolve, this.#graceMs) : undefined;
    await Promise.race([this.#drained.promise, this.#interrupted.promise]);
    clearTimeout(timer);
    this.#stopAll("shutdown");
    await Promise.race([this.#drained.promise, sleep(INTERRUPTED_MS, undefined, { signal: this.#closed.signal })]);
  }

  async #register(): Promise<void> {
    for (const refusal of await this.#registration.declare([...this.#tasks.values()], this.#release))
      this.#logger.warn(refusal);
    await this.#registration.register();
  }

  /** An unexpected refusal ends the worker, which would otherwise hold jobs that it cannot report. */
  async #guarded(work: Promise<void>): Promise<void> {
    try {
      await work;
    } catch (error) {
      if (this.#host.isStopping) return;
      this.#crash = { error };
      this.#beginStop();
      this.#interrupted.resolve();
    }
  }

  #beginStop(): void {
    if (this.#host.isStopping) return;
    this.#host.isStopping = true;
    this.#stopping.abort();
    if (this.#attempts.size) this.#logger.info(`The worker stops, and waits for ${this.#attempts.size} of its jobs.`);
    else this.#drained.resolve();
    for (const attempt of this.#attempts.values()) attempt.wake();
  }

  #stopAll(reason: "lost" | "shutdown"): void {
    for (const attempt of this.#attempts.values()) attempt.stop(reason);
  }

  async #pollForJobs(): Promise<void> {
    const { slots } = this.#host;
    while (!this.#host.isStopping) {
      await slots.untilFree();
      await nextTurn(); // Jobs that end together share the next poll.
      if (slots.free) await this.#poll(Math.min(slots.free, POLL_JOBS_MAX), this.#stopping.signal);
    }
  }

  /** This poll takes no jobs, so it is open also while all slots are busy. */
  async #pollForNews(): Promise<void> {
    for (;;) await this.#poll(0, this.#closed.signal);
  }

  async #poll(max: number, signal: AbortSignal): Promise<void> {
    const options = { body: { max, wait: POLL_SECONDS }, tryMs: (POLL_SECONDS + 5) * 1000, signal, read: readPoll };
    const answer = await this.#registration.send("poll", options);
    for (const job of answer?.jobs ?? []) void this.#guarded(this.#runJob(job));
    for (const attempt of this.#find(answer?.woken)) attempt.wake();
    if (answer?.heartbeat_now) this.#heartbeatDue.resolve();
  }

  async #runJob(job: Assignment): Promise<void> {
    const attempt = new Attempt(job, this.#tasks.get(job.name)!, this.#host);
    this.#attempts.set(keyOf(job), attempt);
    try {
      await attempt.run();
    } finally {
      this.#attempts.delete(keyOf(job));
      if (attempt.isAbandoned) {
        this.#hasAbandoned = true;
        this.#logger.warn(
          `Job ${job.job_id} (${job.name}) was abandoned, because it still ran ${HUNG_SECONDS} s after its stop. Pass ctx.signal to slow calls.`,
        );
      }
      if (attempt.stopReason === "lost") this.#heartbeatDue.resolve(); // This frees the job's locks.
      if (this.#host.isStopping && !this.#attempts.size) this.#drained.resolve();
    }
  }

  async #sendHeartbeats(): Promise<void> {
    const { signal } = this.#closed;
    for (;;) {
      const timer = setTimeout(
        this.#heartbeatDue.resolve,
        Math.min(this.#registration.ttlMs / 3, HEARTBEAT_MS_MAX),
      ).unref();
      await this.#heartbeatDue.promise;
      clearTimeout(timer);
      this.#heartbeatDue = Promise.withResolvers();
      const attempts = [...this.#attempts.values()];
      const held = ({ job: { job_id, attempt } }: Attempt) => ({ job_id, attempt });
      const body = {
        running: attempts.map(held),
        over: attempts.filter((each) => each.stopReason === "timeout").map(held),
      };
      const sentAt = performance.now();
      const answer = await this.#registration.send<Schemas["HeartbeatAnswer"]>("heartbeat", {
        body,
        tryMs: HEARTBEAT_MS_MAX,
        signal,
      });
      if (!answer) continue;
      this.#registration.confirmedAt = sentAt;
      this.#obey(answer);
    }
  }

  #obey(answer: Schemas["HeartbeatAnswer"]): void {
    const mayFinish = new Set(this.#find(answer.may_finish));
    for (const attempt of this.#find(answer.cancel)) attempt.stop("lost");
    for (const attempt of this.#find(answer.stop)) if (!mayFinish.has(attempt)) attempt.stop("cancelled");
    for (const attempt of this.#find(answer.woken)) attempt.wake();
    if (answer.tell_again) for (const attempt of this.#attempts.values()) attempt.output.resend();
    if (answer.drain) this.#beginStop();
  }

  #find(keys: Schemas["AttemptAnswer"][] = []): Attempt[] {
    return keys.flatMap((key) => this.#attempts.get(keyOf(key)) ?? []);
  }

  #warnOfOutage(problem: string): void {
    if (performance.now() - this.#warnedAt < WARN_EVERY_MS) return;
    this.#warnedAt = performance.now();
    this.#logger.warn(`The worker repeats a request. ${problem}`);
  }
}
