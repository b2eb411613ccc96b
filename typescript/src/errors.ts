/** The errors of this package. */
import { type Duration, toSeconds } from "./durations.ts";
import type { Problem } from "./wire.ts";

export class QuorateError extends Error {
  override name = this.constructor.name;
}

/** The cluster has refused a request, and nothing has changed. `code` is stable. */
export class RequestRefused extends QuorateError {
  readonly code: string;
  readonly problem: Partial<Problem>;

  constructor(problem: Partial<Problem> & { code: string; detail: string }) {
    super(problem.detail);
    this.code = problem.code;
    this.problem = problem;
  }
}

/** The API key is missing, has expired or lacks a role. */
export class AccessDenied extends RequestRefused {}
export class NotFound extends RequestRefused {}
/** The request does not fit the current state, as when another job has the unique key. */
export class Conflict extends RequestRefused {}
/** A queue or a quota was still full at the end of the retry time. */
export class QueueFull extends RequestRefused {}
export class InvalidRequest extends RequestRefused {}

/** No node has answered within the retry time. The request may have been applied. */
export class Unavailable extends QuorateError {}

/** A job has ended without completing. */
export class JobError extends QuorateError {
  readonly jobId: string;
  /** The name of the task's error, or a cause such as `timeout`. */
  readonly errorType: string | null;

  constructor(message: string, jobId: string, errorType: string | null) {
    super(message);
    this.jobId = jobId;
    this.errorType = errorType;
  }
}

export class JobFailed extends JobError {}
export class JobCancelled extends JobError {}
/** The job has not run, because a job that it depends on has not completed. */
export class JobSkipped extends JobError {}
export class WorkflowFailed extends QuorateError {}
/** The function has rejected a message, or has ended without a reply. */
export class NoReply extends QuorateError {}

/** Throw this error to fail a job or a step without retries. */
export class NonRetryable extends QuorateError {}
/** A value cannot be sent or saved. */
export class PayloadInvalid extends NonRetryable {}
/** A value is in the external store, which this package does not read. */
export class StoredValue extends NonRetryable {}

/** Throw this error to run a job or a step again after a delay, without using a retry. */
export class RetryLater extends QuorateError {
  readonly seconds: number;

  /** `delay` may also be the value of a `Retry-After` header: a text with seconds, or an HTTP date. */
  constructor(delay: Duration | (string & {}), message = "The task has asked to run again later.") {
    super(message);
    this.seconds = Math.min(toSeconds(fromRetryAfter(delay)), 86_400);
  }
}

function fromRetryAfter(delay: Duration | (string & {})): Duration {
  if (typeof delay === "number") return delay;
  if (/^[\d.]+$/.test(delay)) return Number(delay) * 1000;
  return String(delay).endsWith(" GMT") ? Date.parse(delay) - Date.now() : (delay as Duration);
}

/** The code of a durable function does not match its saved steps. The job waits for a fix. */
export class ReplayDiverged extends QuorateError {}

export type StopReason = "timeout" | "cancelled" | "shutdown" | "lost";

/** The `reason` of an aborted `ctx.signal`. With `lost`, the cluster expects no report. */
export class Stopped extends QuorateError {
  readonly reason: StopReason;

  constructor(reason: StopReason) {
    super(`The attempt was stopped: ${reason}.`);
    this.reason = reason;
  }
}
