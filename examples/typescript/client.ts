// A typed client that submits jobs, waits for them and follows their streams through a failover.
import type { components } from "./tasks.js";

type Tasks = components["schemas"]["Tasks"];
export type Job<Name extends keyof Tasks> = { name: Name; id: string; public_id: string };
export type StreamEvent = { kind: string; data: any };

const TRIES = 100;
const REQUEST_MS = 40_000; // longer than a wait for a result

class Refused extends Error {}

export class Client {
  private node = 0;

  constructor(private nodes: string[], private apiKey?: string) {}

  async submit<Name extends keyof Tasks>(name: Name, payload: Tasks[Name]["payload"]): Promise<Job<Name>> {
    // All tries share one key, so a lost response creates no second job.
    const headers = { "Content-Type": "application/json", "Idempotency-Key": crypto.randomUUID() };
    const job = await this.json("/v1/jobs", { method: "POST", headers, body: JSON.stringify({ name, payload }) });
    for (const warning of job.warnings ?? []) console.warn(warning);
    return job;
  }

  async result<Name extends keyof Tasks>(job: Job<Name>): Promise<Tasks[Name]["result"]> {
    for (;;) {
      const view = await this.json(`/v1/jobs/${job.public_id}?wait=30s`);
      if (view.status === "completed") return view.output;
      if (view.finished_at) throw new Error(`job ${job.id} ended as ${view.status}: ${view.error_message}`);
    }
  }

  /** Yields the job's server-sent events until its end. Any node resumes at the last event id. */
  async *events(job: Job<keyof Tasks>): AsyncGenerator<StreamEvent> {
    let lastId = "";
    for (let failures = 1; ; failures++) {
      try {
        const response = await this.send(`/v1/jobs/${job.public_id}/events`, { headers: { "Last-Event-ID": lastId } });
        for await (const fields of parseEvents(response)) {
          failures = 0;
          lastId = fields.id ?? lastId; // An id may come without an event.
          if (fields.event === "end") return;
          if (fields.event) yield { kind: fields.event, data: JSON.parse(fields.data) };
        }
        throw new Error("the stream ended before the job");
      } catch (error) {
        await this.moveOn(error, failures);
      }
    }
  }

  private async json(path: string, init: RequestInit = {}) {
    for (let failures = 1; ; failures++) {
      try {
        return await (await this.send(path, init)).json();
      } catch (error) {
        await this.moveOn(error, failures);
      }
    }
  }

  private async send(path: string, init: RequestInit): Promise<Response> {
    const headers = new Headers(init.headers);
    if (this.apiKey) headers.set("Authorization", `Bearer ${this.apiKey}`);
    const response = await fetch(this.nodes[this.node] + path, { ...init, headers, signal: AbortSignal.timeout(REQUEST_MS) });
    if (response.ok) return response;
    const problem = await response.text();
    throw response.status === 429 || response.status >= 500 ? new Error(problem) : new Refused(problem);
  }

  /** Chooses a node and pauses, or throws the error if another try cannot help. */
  private async moveOn(error: unknown, failures: number): Promise<void> {
    if (error instanceof Refused || failures >= TRIES) throw error;
    this.node = Math.floor(Math.random() * this.nodes.length);
    await new Promise((resolve) => setTimeout(resolve, Math.min(100 * failures, 1000)));
  }
}

async function* parseEvents(response: Response): AsyncGenerator<Record<string, string>> {
  let unfinished = "";
  for await (const text of response.body!.pipeThrough(new TextDecoderStream())) {
    const events = (unfinished + text).split("\n\n");
    unfinished = events.pop()!;
    for (const event of events) {
      yield Object.fromEntries(event.split("\n").map((line) => line.split(/: (.*)/s)));
    }
  }
}
