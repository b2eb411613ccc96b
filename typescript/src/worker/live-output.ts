/** The log and the progress of a running attempt. They are only shown, so they never fail or delay the task. */
import { formatWithOptions } from "node:util";
import type { Attempt } from "./attempt.ts";

const LOG_LENGTH_MAX = 16_384;
const SEND_EVERY_MS = 250;
const SEND_MS_MAX = 3_000;
// A string that was cut or wrapped would have a part of a secret that the mask does not find.
const FORMAT = { maxStringLength: null, breakLength: Infinity };

export class LiveOutput {
  text = "";
  readonly #attempt: Attempt;
  readonly #unsent = new Map<"log" | "progress", object>();
  #progress: object | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isClosed = false;

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  log(...values: unknown[]): void {
    const line = this.#attempt.secrets.mask(formatWithOptions(FORMAT, ...values));
    this.text = `${this.text}${line}\n`.slice(-LOG_LENGTH_MAX).toWellFormed();
    this.#sendSoon("log", { text: this.text, is_all: true });
  }

  progress(fraction: number | null, message?: string): void {
    this.#progress = {
      fraction: Number.isFinite(fraction) ? Math.min(Math.max(fraction!, 0), 1) : null,
      message: message == null ? null : this.#attempt.secrets.mask(String(message)).slice(0, 1_000).toWellFormed(),
    };
    this.#sendSoon("progress", this.#progress);
  }

  /** A new leader has neither the log nor the progress. */
  resend(): void {
    if (this.text) this.#sendSoon("log", { text: this.text, is_all: true });
    if (this.#progress) this.#sendSoon("progress", this.#progress);
  }

  async flush(): Promise<void> {
    const { link, job } = this.#attempt;
    const requests = Array.from(this.#unsent, ([verb, body]) =>
      link.report(job, verb, body, AbortSignal.timeout(SEND_MS_MAX)),
    );
    this.#unsent.clear();
    await Promise.allSettled(requests);
  }

  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#timer);
  }

  #sendSoon(verb: "log" | "progress", body: object): void {
    this.#unsent.set(verb, body);
    this.#schedule();
  }

  #schedule(): void {
    if (this.#isClosed || !this.#unsent.size) return;
    this.#timer ??= setTimeout(() => {
      void this.flush().then(() => {
        this.#timer = undefined;
        this.#schedule();
      });
    }, SEND_EVERY_MS);
  }
}
