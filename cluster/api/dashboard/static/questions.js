// The Questions screen: questions that durable functions ask people, and the forms to answer them.
import { useRef } from "./hooks.js";
import { Action, Dialog } from "./actions.js";
import { AnswerFields, Deadline, answerIn } from "./form.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { usePoll } from "./live.js";
import { Time, link } from "./parts.js";
import { routes } from "./routes.js";

function Answer({ question }) {
  const box = useRef(null);
  const act = (run) => run.send({ value: answerIn(box.current, question.schema) });
  return html`<${Dialog} title=${question.text} verb="Answer" act=${act}>
    ${question.note && html`<p class="note">${question.note}</p>`}
    <${Deadline} at=${question.due_at} />
    <div ref=${box}><${AnswerFields} schema=${question.schema} /></div><//>`;
}

const AnswerButton = ({ question }) =>
  html`<${Action} to=${routes.answer(question.id)} opens=${Answer} given=${{ question }}>Answer…<//>`;

/** Shows one job's open questions in its panel. */
export function Asked({ jobId }) {
  const { data } = usePoll(`/v1/questions?job_id=${jobId}`, 2000);
  return html`${data?.items.map((each) => html`<div class="why" key=${each.id}><p>${each.text}</p>
      <p class="soft">asked <${Time} at=${each.asked_at} /> <${AnswerButton} question=${each} /></p></div>`)}`;
}

export function Questions({ fields }) {
  const poll = useList("question", "/v1/questions", { limit: 50 });
  return html`
    <div class="toolbar"><${ListSearch} list=${poll} /></div>
    <${Paged} list=${poll} empty="There are no open questions. Durable functions ask questions with ctx.ask.">
      <table class="list">
        <thead><tr><th>Question</th><th class="wide">Sent to</th><th>Asked</th><th class="wide">Deadline</th><th /></tr></thead>
        <tbody>${poll.data?.items.map((each) => html`<tr key=${each.id}>
          <td class="text main">${each.text} <a class="soft" href=${link("questions", { ...fields, job: each.job_id })}>job ${each.job_id}</a></td>
          <td class="text wide">${each.to || html`<span class="soft">nobody</span>`}</td>
          <td><${Time} at=${each.asked_at} /></td>
          <td class="wide"><${Time} at=${each.due_at} /></td>
          <td class="right"><${AnswerButton} question=${each} /></td></tr>`)}</tbody>
      </table><//>`;
}
