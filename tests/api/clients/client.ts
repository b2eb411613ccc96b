// What a program does with a client that openapi-typescript made of /openapi.json.
import createClient from "openapi-fetch";
import type { components, paths } from "./api.js";

declare const process: { argv: string[] };

const client = createClient<paths>({ baseUrl: process.argv[2] });

function check(holds: boolean, what: string): asserts holds {
  if (!holds) throw new Error(what);
}

// Values of the generated types compile, and not only literals.
type Schemas = components["schemas"];
export const senders = [
  (body: Schemas["JobRequest"]) => client.POST("/v1/jobs", { body }),
  (body: Schemas["WorkflowRequest"]) => client.POST("/v1/workflows", { body }),
  (body: Schemas["ScheduleRequest"]) => client.POST("/v1/schedules", { body }),
];

const ids: string[] = [];
for (const payload of [{ n: 1 }, null, "three"]) {
  const { data, error } = await client.POST("/v1/jobs", { body: { name: "nobody", payload } });
  check(data !== undefined && "job_id" in data, JSON.stringify(error));
  ids.unshift(data.job_id);
}

const listed: string[] = [];
let cursor: string | undefined;
do {
  const { data } = await client.GET("/v1/jobs", { params: { query: { limit: 2, cursor } } });
  check(data !== undefined, "no page");
  listed.push(...data.items.map((job) => job.job_id));
  cursor = data.next_cursor ?? undefined;
} while (cursor);
check(String(listed) === String(ids), `${listed} are listed, not ${ids}`);

const path = { schedule_id: "typescript" };
const schedule = { name: "nobody", schedule: "0 3 * * *" };
const made = await client.PUT("/v1/schedules/{schedule_id}", { params: { path }, body: schedule });
const version = made.response.headers.get("ETag");
check(made.data?.outcome === "created" && version !== null, "no schedule");
const change = { params: { path, header: { "If-Match": version } }, body: { priority: 1 } };
const changed = await client.PATCH("/v1/schedules/{schedule_id}", change);
check(changed.data?.priority === 1, JSON.stringify(changed.error));

const late = await client.PATCH("/v1/schedules/{schedule_id}", change);
const problem: components["schemas"]["Problem"] | undefined = late.error;
check(problem?.type === "urn:quorate:problem:version_mismatch", "no refusal");
check(problem.status === 412 && late.response.status === 412, "another status");
console.log("ok");
