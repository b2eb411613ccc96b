// Turns the contracts on standard input into an OpenAPI document for openapi-typescript.
import { json } from "node:stream/consumers";

const contracts = /** @type {any} */ (await json(process.stdin));
const schemas = {};
let count = 0;

// Moves a schema's definitions to the document. A missing schema becomes the type `unknown`.
function embed(schema) {
  const prefix = `T${count++}_`;
  const text = JSON.stringify(schema ?? {}).replaceAll('"$ref":"#/$defs/', `"$ref":"#/components/schemas/${prefix}`);
  const { $defs = {}, ...rest } = JSON.parse(text);
  for (const [name, definition] of Object.entries($defs)) schemas[prefix + name] = definition;
  return rest;
}

const object = (properties) => ({ type: "object", properties, required: Object.keys(properties) });

const tasks = {};
for (const [name, task] of Object.entries(contracts.tasks)) {
  tasks[name] = object({ payload: embed(task.payload_schema), result: embed(task.result_schema) });
}
schemas.Tasks = object(tasks);

const info = { title: "Tasks", version: contracts.version };
console.log(JSON.stringify({ openapi: "3.1.0", info, components: { schemas } }));
