/** Runs a task or a durable function without a cluster. */
import { currentAttempt } from "./durable/promise-hooks.ts";
import { NonRetryable, ReplayDiverged } from "./errors.ts";
import type { JobOutcome } from "./refusals.ts";
import type { AnyTasks, Arguments, PayloadOf, ResultOf, Task } from "./task.ts";
import { Clock, copy, type Given, keyFor, MemoryJob } from "./testing/memory-job.ts";
import type { Assignment, Schemas } from "./wire.ts";
import { Attempt, type Host } from "./worker/attempt.ts";
import { Slots } from "./worker/slots.ts";

const ATTEMPTS_MAX = 1_000;
const DEFAULT_RETRIES = 3;

export interface TestOptions extends Given {
  /** The tasks that `ctx.call` runs in this process. */
  tasks?: Task[];
  /** The default is the task's own option, or else 3. */
  max_retries?: number;
}

interface Ended extends JobOutcome {
  error?: unknown;
}

/**
 * Returns the task's result as a client would get it, or throws its last error. Sleeps and backoffs take
 * no time. The function is suspended and replayed at each of them, so the test also checks its replays.
 */
export async function runTask<T extends Task>(
  task: T,
  ...[payload, options = {}]: Arguments<PayloadOf<AnyTasks, T>, TestOptions>
): Promise<ResultOf<AnyTasks, T>> {
  const request = { payload, max_retries: options.max_retries ?? task.options.max_retries ?? undefined };
  const ended = await runJob(task, copy(request), options, new Clock());
  if (ended.status !== "completed") throw ended.error;
  return ended.output as ResultOf<AnyTasks, T>;
}

async function runCall(request: Schemas["JobRequest"], clock: Clock, tasks: Task[] = []): Promise<JobOutcome> {
  const task = tasks.find(({ name }) => name === request.name);
  if (!task)
    throw new NonRetryable(
      `The function calls ${request.name}. Give runTask that task in \`tasks\`, or the result in \`calls\`.`,
    );
  const { error: _, ...outcome } = await currentAttempt.exit(() => runJob(task, request, { tasks }, clock));
  return outcome;
}

async function runJob(task: Task, request: Schemas["JobRequest"], options: TestOptions, clock: Clock): Promise<Ended> {
  const { steps = {}, tasks } = options;
  const { payload, max_retries = DEFAULT_RETRIES } = request;
  const link = new MemoryJob(options, (call) => runCall(call, clock, tasks), clock);
  const unusedSteps = new Set(Object.keys(steps));
  let error: unknown;
  const host: Host = {
    link,
    slots: new Slots(1),
    release: "test",
    replayPatienceMs: 500,
    isStopping: false,
    isCrowded: true,
    isInContact: true,
    standIn: (step) => {
      const key = keyFor(step, steps);
      if (key === undefined) return undefined;
      unusedSteps.delete(key);
      return () => steps[key];
    },
    now: () => clock.now(),
    onFailure: (_job, _failure, thrown) => (error = thrown),
  };
  const fields = {
    job_id: "1",
    name: task.name,
    queue: "default",
    has_payload: payload !== undefined,
    timeout_seconds: 0,
    deadline: null,
  };
  let failures = 0;
  for (let attempt = 1; attempt <= ATTEMPTS_MAX; attempt++) {
    const { checkpoint, hasSteps: has_steps } = link;
    const job: Assignment = {
      ...fields,
      payload: copy(payload),
      attempt,
      failures,
      max_retries,
      checkpoint,
      has_steps,
    };
    await new Attempt(job, task, host).run();
    const { verb, body = {} } = link.end ?? {};
    link.end = undefined;
    if (verb === "complete") {
      for (const key of unusedSteps)
        process.emitWarning(
          `The task ${task.name} has run no step "${key}", although the test gives its result.`,
          "QuorateWarning",
        );
      return { status: "completed", output: body.output ?? null };
    }
    if (error instanceof ReplayDiverged) throw error;
    if (verb !== "fail" || body.postpones) continue;
    if (body.retryable === false || ++failures > max_retries) {
      return { status: "failed", error_type: body.error_type, error_message: body.error, error };
    }
  }
  throw new NonRetryable(`The task ${task.name} has not ended after ${ATTEMPTS_MAX} waits.`);
}
