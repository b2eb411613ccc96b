// Shows one mail. Model output is untrusted, so it only ever becomes text, and never HTML.

const element = (id) => document.getElementById(id);
const mailId = new URLSearchParams(location.search).get("mail");
const mailUrl = `/mails/${encodeURIComponent(mailId)}`;

// The steps whose published text has not arrived yet. They show the streamed tokens.
const streaming = new Set(["outline", "draft"]);

// Returns the response, or shows the error and returns null.
async function request(url, body) {
  const headers = { "Content-Type": "application/json" };
  const options = body ? { method: "POST", headers, body: JSON.stringify(body) } : {};
  const response = await fetch(url, options).catch(() => null);
  if (response?.ok) return response;
  element("status").textContent = `The request failed: ${response?.statusText ?? "offline"}`;
  return null;
}

function streamTokens() {
  const events = new EventSource(`${mailUrl}/tokens`);
  events.addEventListener("token", (event) => {
    const [step, token] = JSON.parse(event.data);
    if (streaming.has(step)) element(step).textContent += token;
  });
  events.addEventListener("restart", (event) => {
    const [step] = JSON.parse(event.data);
    if (streaming.has(step)) element(step).textContent = "";
  });
  return events;
}

function show(mail) {
  for (const step of streaming) {
    if (mail.texts[step] === null) continue;
    element(step).textContent = mail.texts[step];
    streaming.delete(step);
  }
  element("approval").hidden = !mail.needs_approval;
  element("status").textContent = mail.outcome ?? "";
}

async function follow() {
  const events = streamTokens();
  while (true) {
    const response = await request(mailUrl);
    const mail = await response?.json().catch(() => null);
    if (mail) show(mail);
    if (mail?.outcome) break;
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
  events.close();
}

element("request").onsubmit = async (event) => {
  event.preventDefault();
  const topic = document.querySelector("input").value;
  const response = await request("/mails", { topic });
  if (response) location.search = `mail=${(await response.json()).id}`;
};
element("send").onclick = () => request(`${mailUrl}/approval`, { approved: true });
element("discard").onclick = () => request(`${mailUrl}/approval`, { approved: false });
if (mailId) follow();
