// The page behind a notification's link. It lets a person without an API key answer one question.
import { useEffect, useRef, useState } from "./hooks.js";
import { render } from "./preact.js";
import { change, read } from "./api.js";
import { Deadline, Form, answerIn, placed } from "./form.js";
import { html } from "./html.js";
import { moment } from "./format.js";

const path = `/v1/answers/${window.location.pathname.split("/").pop()}`;

const ENDS = {
  answered: (question) => `Answered by ${question.answered_by}, ${moment(question.answered_at)}`,
  over: () => "This question is closed and can no longer be answered.",
};

function Page() {
  const box = useRef(null);
  const [question, set] = useState(null);
  const [error, setError] = useState(null);
  const [isBusy, setBusy] = useState(false);
  useEffect(() => {
    // Read from the leader, because the person may have answered a moment ago.
    read(path, undefined, "leader").then(set, setError);
  }, []);
  const send = async (event) => {
    event.preventDefault();
    setBusy(true);
    try {
      const value = answerIn(box.current, question.schema);
      set(await change("POST", path, { value, name: event.target.elements.who.value }));
      setError(null);
    } catch (problem) {
      setError(placed(problem));
    }
    setBusy(false);
  };
  const end = question && ENDS[question.status];
  return html`<main class="answer">
    ${question?.text && html`<h1>${question.text}</h1>`}
    ${question?.note && html`<p class="note">${question.note}</p>`}
    ${end && html`<p role="status">${end(question)}</p>`}
    ${question && !end && html`<form onSubmit=${send}>
      <${Deadline} at=${question.due_at} />
      <div ref=${box}><${Form} schema=${question.schema} /></div>
      <label>Your name <span class="soft">optional</span><input name="who" maxlength="100" autocomplete="name" /></label>
      <button class="main" disabled=${isBusy}>Answer</button></form>`}
    ${error && html`<p class="trouble" role="alert">${error.message}</p>`}</main>`;
}

render(html`<${Page} />`, document.getElementById("answer"));
