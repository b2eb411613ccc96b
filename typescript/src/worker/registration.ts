/** A worker's registration with the cluster. If the cluster has forgotten the worker, it registers again. */
import { InvalidRequest, RequestRefused } from "../errors.ts";
import type { Task } from "../task.ts";
import type { RequestOptions, Transport } from "../transport.ts";
import type { Schemas } from "../wire.ts";
import type { ClusterLink } from "./link.ts";

const LEAVE_MS = 5_000;

export class Registration {
  id: string | undefined;
  ttlMs = 10_000;
  /** When the latest request was sent that has shown the cluster that the worker is alive. */
  confirmedAt = -Infinity;

  readonly #transport: Transport;
  readonly #link: ClusterLink;
  readonly #offer: Schemas["WorkerRequest"];
  readonly #stopping: AbortSignal;
  readonly #onLost: () => void;
  #registering: Promise<void> | undefined;

  constructor(
    transport: Transport,
    link: ClusterLink,
    offer: Schemas["WorkerRequest"],
    stopping: AbortSignal,
    onLost: () => void,
  ) {
    this.#transport = transport;
    this.#link = link;
    this.#offer = offer;
    this.#stopping = stopping;
    this.#onLost = onLost;
  }

  /** Throws if the cluster refuses the worker or its key. */
  async register(): Promise<void> {
    const sentAt = performance.now();
    const options = { body: this.#offer, signal: this.#stopping };
    const answer = await this.#transport.request<Schemas["RegisteredAnswer"]>("POST", "/v1/workers", options);
    this.id = answer.worker_id;
    this.ttlMs = answer.ttl_seconds * 1000;
    this.confirmedAt = sentAt;
  }

  /** Declares the options of tasks, so that they apply to jobs from any language. Returns what was refused. */
  async declare(tasks: Task[], release?: string): Promise<string[]> {
    const options = Object.fromEntries(tasks.map((task) => [task.name, task.options]));
    const request = { body: { tasks: options, queues: this.#offer.queues, release }, signal: this.#stopping };
    try {
      const answer = await this.#transport.request<Schemas["DeclareAnswer"]>("POST", "/v1/tasks", request);
      return answer.refused.map(({ detail }) => detail);
    } catch (error) {
      if (error instanceof InvalidRequest && tasks.length === 1)
        error.message = `The task ${tasks[0]!.name} has invalid options: ${error.message}`;
      // The cluster's message does not name the task, so each one is declared alone.
      if (error instanceof InvalidRequest && tasks.length > 1)
        for (const task of tasks) await this.declare([task], release);
      throw error;
    }
  }

  /** Sends a poll or a heartbeat. Returns undefined if the worker had to register again. */
  async send<Answer>(verb: "poll" | "heartbeat", options: RequestOptions<Answer>): Promise<Answer | undefined> {
    await this.#registering;
    const { id } = this;
    try {
      return await this.#link.request("POST", `/v1/workers/${id}/${verb}`, options);
    } catch (error) {
      if (!(error instanceof RequestRefused && error.code === "unknown_worker")) throw error;
      if (id === this.id) {
        this.id = undefined;
        this.#onLost();
        this.#registering = this.register();
      }
      await this.#registering;
      return undefined;
    }
  }

  /** The cluster takes back the jobs that the worker still has. Without an answer, it does so after the TTL. */
  async leave(): Promise<void> {
    if (this.id === undefined) return;
    await this.#transport
      .request("DELETE", `/v1/workers/${this.id}`, { signal: AbortSignal.timeout(LEAVE_MS) })
      .catch(() => {});
  }
}
