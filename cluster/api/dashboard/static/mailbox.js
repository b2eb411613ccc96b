// The mailbox of a job: the state that its function has published, its messages, and a form to send one.
import { useLayoutEffect, useState } from "./hooks.js";
import { Action, Dialog } from "./actions.js";
import { query } from "./api.js";
import { Fields, useForm } from "./fields.js";
import { count, pretty } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Time } from "./parts.js";
import { routes } from "./routes.js";

const SHOWN = 20;
const COLORS = { unread: "pending", received: "completed", replied: "completed", rejected: "failed", undelivered: "failed", unanswered: "cancelled" };

function Send({ id, topics }) {
  const form = useForm({
    topic: { title: "Topic", kind: "name", initial: topics[0] || "default", isRequired: true },
    payload: { title: "Message", hint: "JSON; put a text in quotes", kind: "json", rows: 6 },
  });
  return html`<${Dialog} title=${`Send a message to job ${id}`} verb="Send"
    act=${(run) => run.send(form.values)}><${Fields} form=${form} /><//>`;
}

function Message({ message, isHidden }) {
  const [isOpen, open] = useState(false);
  return html`<tr><td class="text"><span class=${`status ${COLORS[message.status]}`}>${message.topic}</span>
        <span class="soft"> · ${message.status}${message.sent_by && ` · from ${message.sent_by}`}</span></td>
      <td><${Time} at=${message.sent_at} /></td>
      <td class="right">${!isHidden && html`<button class="quiet" aria-expanded=${isOpen} onClick=${() => open(!isOpen)}>Show</button>`}</td></tr>
    ${isOpen && html`<tr><td colspan="3" class="text"><pre tabindex="0">${pretty(message.payload)}</pre>
      ${message.replied_at && html`<p class="soft">${message.status === "rejected" ? "Rejected" : "Reply"}</p><pre tabindex="0">${pretty(message.output)}</pre>`}</td></tr>`}`;
}

function Messages({ id, status, everyMs }) {
  const [cursor, turn] = useState("");
  const { data } = usePoll(`/v1/jobs/${id}/messages?${query({ status, limit: SHOWN, cursor })}`, everyMs, "leader");
  useLayoutEffect(() => {
    if (data?.items.length === 0) turn(""); // The messages of this page have been received.
  }, [data]);
  return html`<table class="plain"><tbody>
      ${data?.items.map((each) => html`<${Message} key=${each.id} message=${each} isHidden=${data.isHidden} />`)}</tbody></table>
    ${(cursor || data?.next_cursor) && html`<div class="pages">
      ${cursor && html`<button class="quiet" onClick=${() => turn("")}>First</button>`}
      ${data?.next_cursor && html`<button class="quiet" onClick=${() => turn(data.next_cursor)}>More</button>`}</div>`}`;
}

/** Shows nothing for a job that has never used its mailbox. */
export function Mailbox({ job }) {
  const everyMs = job.finished_at ? 0 : 2000;
  const { data } = usePoll(`/v1/jobs/${job.id}/mailbox`, everyMs, "leader");
  const isUsed = data && (data.unread || data.received || data.receiving.length || data.state.length);
  if (!isUsed) return null;
  return html`${data.state.length > 0 && html`<section class="block"><header><h3>Published state</h3></header>
      ${data.state.map((each) => html`<p key=${each.name}>${each.name} <span class="soft"><${Time} at=${each.published_at} /></span></p>
        ${!data.isHidden && html`<pre tabindex="0">${pretty(each.payload)}</pre>`}`)}</section>`}
    <section class="block steps mailbox"><header><h3>Mailbox</h3>
        <span class="soft">${count(data.unread)} unread, ${count(data.received)} received${!data.is_open && !job.finished_at && ", closed"}</span>
        ${data.is_open && html`<${Action} class="quiet" to=${routes.sendMessage(job.id)}
          opens=${Send} given=${{ id: job.id, topics: data.receiving }}>Send a message…<//>`}</header>
      ${job.finished_at && data.unread > 0 && html`<p class="trouble">The job ended without receiving ${count(data.unread)} of its messages.${job.status === "failed" && " It gets them if you replay it."}</p>`}
      ${data.unread > 0 && html`<${Messages} id=${job.id} status="unread" everyMs=${everyMs} />`}
      ${data.received > 0 && html`<${Messages} id=${job.id} status="received" everyMs=${everyMs} />`}</section>`;
}
