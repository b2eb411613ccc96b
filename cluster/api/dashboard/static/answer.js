// The page behind a notification's link. It lets a person without an API key answer one question.
import { useEffect, useRef, useState } from "./hooks.js";
import { render } from "./preact.js";
import { Form } from "./actions.js";
import { read } from "./api.js";
import { Fields, useForm } from "./fields.js";
import { AnswerFields, Deadline, answerIn } from "./form.js";
import { moment } from "./format.js";
import { html } from "./html.js";
import { routes } from "./routes.js";

const to = routes.answerByLink(decodeURIComponent(window.location.pathname.split("/").pop()));

const ENDS = {
  answered: (question) => `Answered by ${question.answered_by}, ${moment(question.answered_at)}`,
  over: () => "This question is closed and can no longer be answered.",
};

function Page() {
  const box = useRef(null);
  const [question, set] = useState(null);
  const [error, setError] = useState(null);
  const form = useForm({
    who: {
      title: "Your name",
      hint: "optional",
      kind: "name",
      pointer: "/name",
      attributes: { maxlength: 100, autocomplete: "name" },
    },
  });
  useEffect(() => {
    // Read from the leader, because the person may have answered a moment ago.
    read(to.path, undefined, "leader").then(set, setError);
  }, []);
  const act = async (run) => {
    set(await run.send({ value: answerIn(box.current, question.schema), name: form.values.who }));
  };
  const end = question && ENDS[question.status];
  return html`<main class="answer">
    ${question?.text && html`<h1>${question.text}</h1>`}
    ${question?.note && html`<p class="note">${question.note}</p>`}
    ${end && html`<p role="status">${end(question)}</p>`}
    ${question && !end && html`<${Form} to=${to} act=${act} verb="Answer">
      <${Deadline} at=${question.due_at} />
      <div ref=${box}><${AnswerFields} schema=${question.schema} /></div>
      <${Fields} form=${form} /><//>`}
    ${error && html`<p class="trouble" role="alert">${error.message}</p>`}</main>`;
}

render(html`<${Page} />`, document.getElementById("answer"));
