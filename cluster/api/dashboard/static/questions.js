// The Questions screen: questions that durable functions ask people, and the forms to answer them.
import { useRef, useState } from "./hooks.js";
import { change } from "./api.js";
import { Deadline, Form, answerIn, placed } from "./form.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Dialog, Given, Time, go, link } from "./parts.js";

function Answer({ question, close }) {
  const box = useRef(null);
  const act = async () => {
    const value = answerIn(box.current, question.schema);
    await change("POST", `/v1/questions/${question.id}/answer`, { value }).catch((problem) => {
      throw placed(problem);
    });
  };
  return html`<${Dialog} title=${question.text} verb="Answer" act=${act} close=${close}>
    ${question.note && html`<p class="note">${question.note}</p>`}
    <${Deadline} at=${question.due_at} />
    <div ref=${box}><${Form} schema=${question.schema} /></div><//>`;
}

/** Shows one job's open questions in its panel. */
export function Asked({ jobId }) {
  const [question, open] = useState(null);
  const { data } = usePoll(`/v1/questions?job_id=${jobId}`, 2000);
  return html`${data?.items.map((each) => html`<div class="why" key=${each.id}><p>${each.text}</p>
      <p class="soft">asked <${Time} at=${each.asked_at} /> <button onClick=${() => open(each)}>Answer…</button></p></div>`)}
    ${question && html`<${Answer} question=${question} close=${() => open(null)} />`}`;
}

export function Questions({ fields }) {
  const [question, open] = useState(null);
  const cursor = fields.after || "";
  const poll = usePoll(`/v1/questions?limit=50${cursor && `&cursor=${encodeURIComponent(cursor)}`}`, 2000);
  return html`
    <${Given} poll=${poll} empty="There are no open questions. Durable functions ask questions with ctx.ask.">
      <table class="list">
        <thead><tr><th>Question</th><th class="wide">Sent to</th><th>Asked</th><th class="wide">Deadline</th><th /></tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.id}>
          <td class="text main">${each.text} <a class="soft" href=${link("questions", { ...fields, job: each.job_id })}>job ${each.job_id}</a></td>
          <td class="text wide">${each.to || html`<span class="soft">nobody</span>`}</td>
          <td><${Time} at=${each.asked_at} /></td>
          <td class="wide"><${Time} at=${each.due_at} /></td>
          <td class="right"><button onClick=${() => open(each)}>Answer…</button></td></tr>`)}</tbody>
      </table><//>
    ${(cursor || poll.data?.next_cursor) && html`<div class="pages">
      ${cursor && html`<button onClick=${() => go({ after: "" })}>First</button>`}
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ after: poll.data.next_cursor })}>More</button>`}</div>`}
    ${question && html`<${Answer} question=${question} close=${() => open(null)} />`}`;
}
