// Checks a form's payload against the contract of its task, before the form is sent.
import { misfitOf } from "./previews.js";
import { previews } from "./routes.js";

const misfitOfJob = ({ name, queue, payload }) => misfitOf(previews.payload(name), { queue, payload });

/** Throws the refusal of the payload of `job`, which has the task's `name` and a `queue`. If the
 * job's `earlier` payload is refused in the same way, it has another form, such as that of an event. */
export async function requireFit(job, earlier = undefined) {
  const misfit = job.name && await misfitOfJob(job);
  if (!misfit) return;
  const known = earlier !== undefined && await misfitOfJob({ ...job, payload: earlier });
  if (known?.message !== misfit.message || known.pointer !== misfit.pointer) throw misfit;
}
