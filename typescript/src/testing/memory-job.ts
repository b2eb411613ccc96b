/** The cluster's side of one job, in memory and on a clock that jumps over waits. */
import { plainName } from "../durable/function.ts";
import { decode, encode } from "../json.ts";
import type { JobOutcome } from "../refusals.ts";
import type { Assignment, MoveAnswer, Schemas, StepsPage, StepView } from "../wire.ts";
import type { Link, Verb } from "../worker/link.ts";

type Move = Schemas["Move"];
type Stored = Partial<StepView> & { dueMs?: number };

/** What the world gives to a function. A wait that gets nothing times out at once. */
export interface Given {
  /** The results of calls, by name, so that their tasks do not run. Join the parts of a name with ` / `. */
  calls?: Record<string, unknown>;
  /** The results of steps, by name, so that their code does not run. */
  steps?: Record<string, unknown>;
  /** The payloads of events, by the name of the event. */
  events?: Record<string, unknown>;
  messages?: { payload: unknown; topic?: string }[];
  /** The answers to questions, by the name of the wait. */
  answers?: Record<string, unknown>;
}

const BACKOFF_SECONDS = 1;

/** Returns the key that gives a result to the name. A key also covers the repeats and items of its name. */
export function keyFor(name: unknown, results: Record<string, unknown>): string | undefined {
  const parts = [name].flat();
  const keys = parts.map((_, index) => plainName(parts.slice(0, index + 1)));
  return keys.findLast((key) => Object.hasOwn(results, key));
}

/** The time of one test, which a job shares with the jobs that it calls. */
export class Clock {
  skippedMs = 0;

  now(): number {
    return Date.now() + this.skippedMs;
  }
}

export class MemoryJob implements Link {
  checkpoint: unknown;
  /** How the latest attempt has ended. It is undefined after a suspension. */
  end: { verb: Verb; body: Partial<Schemas["FailRequest"] & Schemas["CompleteRequest"]> } | undefined;

  readonly #given: Given;
  readonly #runCall: (job: Schemas["JobRequest"]) => Promise<JobOutcome>;
  readonly #records: Stored[] = [];
  readonly #open = new Map<number, Stored>();
  readonly #events: Map<string, unknown>;
  readonly #messages: NonNullable<Given["messages"]>;
  readonly #createdAt = new Date().toISOString();
  readonly #clock: Clock;
  #endedWaits = 0;

  constructor(given: Given, runCall: (job: Schemas["JobRequest"]) => Promise<JobOutcome>, clock = new Clock()) {
    this.#clock = clock;
    this.#given = given;
    this.#runCall = runCall;
    this.#events = new Map(Object.entries(given.events ?? {}));
    this.#messages = [...(given.messages ?? [])];
  }

  get hasSteps(): boolean {
    return this.#records.length + this.#open.size > 0;
  }

  async report(_: Assignment, verb: Verb, body: object): Promise<void> {
    if (verb === "checkpoint") this.checkpoint = (body as Schemas["CheckpointRequest"]).checkpoint;
    else if (verb !== "log" && verb !== "progress") this.end = { verb, body: copy(body) };
  }

  async readSecrets(): Promise<Record<string, string>> {
    return {};
  }

  async readSteps(_: string, { after, news }: { after: number; news: boolean }): Promise<StepsPage> {
    const stored = [...this.#records.slice(after), ...(news ? [] : this.#open.values())];
    const page = {
      items: stored.map((record) => this.#view(record)),
      next_cursor: null,
      created_at: this.#createdAt,
      restarts: 0,
      starts_undos: false,
    };
    return copy({ ...page, repeated: [], unchecked: null, checked_after: null }) as unknown as StepsPage;
  }

  async sendMoves(moves: string[]): Promise<MoveAnswer[]> {
    const answers = [];
    for (const move of moves) answers.push(await this.#apply(decode(move) as Move));
    return answers;
  }

  get #now(): number {
    return this.#clock.now();
  }

  #view({ dueMs, ...record }: Stored): Partial<StepView> {
    const leftMs = (dueMs ?? 0) - this.#now;
    if (record.status === "waiting") return { ...record, due_seconds: Math.max(leftMs, 0) / 1000 };
    return { ...record, due_seconds: leftMs > 0 ? leftMs / 1000 : null };
  }

  #save(record: Stored, { began, attempt }: Move): MoveAnswer {
    const number = this.#records.length + 1;
    this.#records.push({
      kind: "step",
      status: "completed",
      number,
      began,
      attempt,
      seconds: 0,
      ended_at: new Date().toISOString(),
      ...record,
    });
    return { number };
  }

  async #apply(move: Move): Promise<MoveAnswer> {
    const { kind, name, value: result, seconds = 0 } = move;
    switch (kind) {
      case "completed":
      case "failed":
        return this.#save({ name, status: kind, result, seconds }, move);
      case "tried": {
        const pause = move.pause ?? BACKOFF_SECONDS;
        return {
          ...this.#save({ name, status: "retrying", result, dueMs: this.#now + pause * 1000 }, move),
          seconds: pause,
        };
      }
      case "sleep":
      case "slept":
        return this.#save({ name, kind: "sleep", result, dueMs: this.#now + seconds * 1000 }, move);
      case "missed": {
        const wait = this.#open.get(move.wait!)!;
        this.#open.delete(move.wait!);
        return this.#save({ name, kind: wait.kind, status: "missed" }, move);
      }
      case "leave":
        if (move.known !== this.#endedWaits) return { code: "news" };
        this.#clock.skippedMs += Math.ceil(seconds * 1000);
        return {};
      case "wait":
      case "receive":
      case "call":
        await this.#openWait(move);
        return {};
      default:
        return {};
    }
  }

  async #openWait(move: Move): Promise<void> {
    const { name, wait, began, seconds = 0 } = move;
    const kind =
      move.kind === "call" ? "job" : move.kind === "receive" ? "message" : move.question ? "question" : "event";
    const end = await this.#endOf(move);
    if (end) {
      this.#save({ name, kind, ...end }, move);
      this.#endedWaits++;
    } else {
      this.#open.set(wait!, {
        name,
        kind,
        status: "waiting",
        number: wait,
        began,
        opened_at: new Date().toISOString(),
        dueMs: this.#now + seconds * 1000,
      });
    }
  }

  async #endOf({ kind, name, value, events = [], question }: Move): Promise<Stored | undefined> {
    const { calls = {}, answers = {} } = this.#given;
    const key = kind === "call" ? keyFor(name, calls) : plainName(name);
    if (kind === "call") {
      const outcome =
        key !== undefined ? { output: calls[key] ?? null } : await this.#runCall((value as Schemas["CallRequest"]).job);
      return { result: { id: "2", ...outcome } };
    }
    if (question)
      return Object.hasOwn(answers, key!)
        ? { result: answers[key!], by: "test", ended_at: new Date(this.#now).toISOString() }
        : undefined;
    if (kind === "receive") {
      const index = this.#messages.findIndex(({ topic = "default" }) => events.includes(topic));
      const [message] = index < 0 ? [] : this.#messages.splice(index, 1);
      return (
        message && {
          result: message.payload,
          event: message.topic ?? "default",
          message_id: String(this.#endedWaits + 1),
        }
      );
    }
    const event = events.find((each) => this.#events.has(each));
    if (event === undefined) return undefined;
    const result = this.#events.get(event);
    this.#events.delete(event);
    return { result, event };
  }
}

export function copy<T>(value: T): T {
  return decode(encode(value)) as T;
}
