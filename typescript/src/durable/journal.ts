/**
 * One attempt's view of the records that the cluster has saved for a function.
 *
 * Invariant: one request is open at a time, be it a read or a batch of moves. So the cluster applies
 * the moves in order, and the answer to a move is returned only when all earlier records are known.
 */
import { shareOf, takeBatch } from "../batcher.ts";
import { ReplayDiverged } from "../errors.ts";
import { encode } from "../json.ts";
import type { Assignment, Move, MoveAnswer, StepsPage, StepView } from "../wire.ts";
import type { Link } from "../worker/link.ts";
import { Overlaps } from "./overlaps.ts";
import { StepKeys } from "./step-keys.ts";

/** A record, with the time on the monotonic clock at which its sleep, wait or backoff ends. */
export type SavedRecord = StepView & { due: number };

interface PendingMove extends PromiseWithResolvers<MoveAnswer> {
  kind: Move["kind"];
  text: string;
  share: number;
}

/** Whether the record ends a wait from outside the function, as an event or a called job does. */
function isExternal({ kind, status }: StepView): boolean {
  return !["step", "sleep", "clean_up"].includes(kind) && status !== "waiting" && status !== "missed";
}

// The names of the worker's own records. The code makes no call for them.
export const CHECKPOINT_READ = "(checkpoint read)";
const OPTIONAL = "(optional after a repair)";
/** The name of a sleep has a part that begins like this, if a replay from a later checkpoint may leave the sleep out. */
export const AT_CHECKPOINT = "(at checkpoint";

export class Journal {
  readonly keys = new StepKeys();
  readonly overlaps = new Overlaps();
  /** The latest record of each name that the replay has yet to reach, by the name's JSON. */
  readonly unreached = new Map<string, SavedRecord>();
  /** The same for the records that a repair or a later checkpoint lets the replay leave out. */
  readonly optional = new Map<string, SavedRecord>();
  /** The names of the saved sleeps that belong to a checkpoint, as JSON. */
  readonly checkpointSleeps = new Set<string>();
  /** The checkpoint from which the code began the saved calls, if a later one has replaced it. */
  checkpointRead: { value: unknown } | undefined;
  /** The number of the last record. */
  count = 0;
  endedWaits = 0;
  /** Whether other jobs may wait for a lock or a limit that this job holds. */
  holds = false;
  /** Whether an operator has asked to repeat or to skip saved work. */
  isRepaired = false;
  /** An operator has accepted changes to the records up to this number. */
  acceptedUntil = 0;
  mustSuspend = false;
  needsTokens = false;
  roomPauseSeconds = 0;

  readonly #link: Link;
  readonly #job: Assignment;
  readonly #signal: AbortSignal;
  readonly #onEnded: (key: string, record: StepView) => void;
  readonly #moves: PendingMove[] = [];
  #lastRequest: Promise<unknown> = Promise.resolve();
  #moveNumber = 0;

  /** `onEnded` gets each new record that ends a wait from outside. */
  constructor(link: Link, job: Assignment, signal: AbortSignal, onEnded: (key: string, record: StepView) => void) {
    this.#link = link;
    this.#job = job;
    this.#signal = signal;
    this.#onEnded = onEnded;
  }

  /** Reads what earlier attempts have saved. Returns a move that must be sent before any other. */
  async load(): Promise<Move | undefined> {
    const page = await this.#read(false, (record) => {
      this.overlaps.note(record);
      if (this.keys.note(record) || record.kind === "clean_up" || record.kind === "cancellation") return;
      const [first] = [record.name].flat();
      if (first === OPTIONAL) return this.#makeOptional(record.result as string[]);
      if (first === CHECKPOINT_READ) return void (this.checkpointRead = { value: record.result });
      this.optional.delete(encode(record.name));
      const overdueMs = record.ended_at ? Math.min(Date.parse(record.ended_at) - Date.now(), 0) : Infinity;
      const due = performance.now() + (record.due_seconds === null ? overdueMs : record.due_seconds * 1000);
      this.unreached.set(encode(record.name), { ...record, due });
      if (record.kind === "sleep" && [record.name].flat().some((part) => String(part).startsWith(AT_CHECKPOINT))) {
        this.checkpointSleeps.add(encode(record.name));
      }
    });
    this.#makeOptional([...this.checkpointSleeps]);
    this.holds = page.holds;
    if (page.is_accepted) this.acceptedUntil = page.unchecked?.[1] ?? 0;
    this.isRepaired = page.unchecked !== null || page.repeated.length > 0;
    this.keys.begin(this.#job.job_id, page);
    if (page.checked_after !== null || (page.has_new_payload && page.unchecked && this.unreached.size)) {
      throw new ReplayDiverged(
        "The TypeScript worker cannot resume saved steps with another payload. Cancel the job, and submit a new one.",
      );
    }
    return this.#acceptRepair(page);
  }

  /**
   * A repeated step may end differently, so the code need not reach the work that had followed it. The
   * cluster forgets the repair later, so the returned move saves the names of that work.
   */
  #acceptRepair({ repeated, unchecked, payload_release }: StepsPage): Move | undefined {
    const ranges = repeated.map(({ after, until }) => [after, until]);
    if (unchecked && payload_release === null) ranges.push(unchecked);
    const keys = [...this.unreached]
      .filter(([, { number }]) => ranges.some(([after, until]) => after! < number && number <= until!))
      .map(([key]) => key);
    this.#makeOptional(keys);
    return keys.length ? { kind: "completed", name: [OPTIONAL, this.#job.attempt], value: keys } : undefined;
  }

  #makeOptional(keys: string[]): void {
    for (const key of keys) {
      const record = this.unreached.get(key);
      if (record) this.optional.set(key, record);
      this.unreached.delete(key);
    }
  }

  /** Returns the latest record of a name, which the replay has now reached. */
  reach(name: unknown): SavedRecord | undefined {
    const key = encode(name);
    const record = this.unreached.get(key) ?? this.optional.get(key);
    this.unreached.delete(key);
    this.optional.delete(key);
    return record;
  }

  /** Reads the records that were added since the last request. */
  refresh(): Promise<void> {
    return this.#inTurn(() => this.#readNews());
  }

  /** Whether the job's failure would start an undo of a caller or workflow. If the node does not say, that is assumed. */
  async failureStartsUndos(): Promise<boolean> {
    const page = await this.#link.readSteps(this.#job.job_id, { after: this.count, news: false }, this.#signal);
    return page.starts_undos !== false;
  }

  send(move: Move): Promise<MoveAnswer> {
    const text = encode({ job_id: this.#job.job_id, attempt: this.#job.attempt, ...move });
    const pending = { ...Promise.withResolvers<MoveAnswer>(), kind: move.kind, text, share: shareOf(text) };
    this.#moves.push(pending);
    void this.#inTurn(() => this.#sendBatch());
    return pending.promise;
  }

  #inTurn(request: () => Promise<void>): Promise<void> {
    const result = this.#lastRequest.then(request);
    this.#lastRequest = result.catch(() => {});
    return result;
  }

  async #sendBatch(): Promise<void> {
    const batch = takeBatch(this.#moves);
    if (!batch.length) return;
    try {
      this.#signal.throwIfAborted();
      const answers = await this.#link.sendMoves(
        batch.map(({ text }) => `{"number":${++this.#moveNumber},${text.slice(1)}`),
      );
      const numbers = answers.flatMap((answer) => answer.number || []);
      const last = Math.max(this.count, ...numbers);
      if (last > this.count + numbers.length) await this.#readNews();
      this.count = Math.max(this.count, last);
      for (const [index, answer] of answers.entries()) {
        const pending = batch[index]!;
        if (answer.number) this.roomPauseSeconds = answer.room_pause_seconds ?? 0;
        if (answer.number && pending.kind !== "completed") this.needsTokens = answer.needs_tokens ?? false;
        pending.resolve(answer);
      }
    } catch (error) {
      for (const pending of batch) pending.reject(error);
    }
  }

  /** The ends of waits are passed on together, so that none overtakes an earlier record of this attempt. */
  async #readNews(): Promise<void> {
    const ended: StepView[] = [];
    await this.#read(true, (record) => isExternal(record) && ended.push(record));
    for (const record of ended) this.#onEnded(encode(record.name), record);
    this.endedWaits += ended.length;
  }

  async #read(news: boolean, take: (record: StepView) => void): Promise<StepsPage> {
    for (;;) {
      const page = await this.#link.readSteps(this.#job.job_id, { after: this.count, news }, this.#signal);
      for (const record of page.items) {
        const isOpenWait = record.status === "waiting" && record.kind !== "sleep";
        if (!isOpenWait) this.count = record.number;
        if (!news && isExternal(record)) this.endedWaits++;
        take(record);
      }
      this.mustSuspend = page.must_suspend;
      this.needsTokens = page.needs_tokens;
      this.roomPauseSeconds = page.room_pause_seconds;
      if (page.next_cursor === null) return page;
    }
  }
}
