// Rewrites the cluster's messages, which name commands and flags, with the names of buttons and fields.

// What the dashboard has in place of a command. $1 is the command's argument.
const COMMANDS = {
  "jobs retry": "“Replay” on job $1",
  "dlq replay": "“Replay” on job $1",
  "dlq purge": "“Purge” on job $1",
  "jobs cancel": "“Cancel” on job $1",
  "jobs change": "“Change” on job $1",
  "jobs clone": "“Clone” on job $1",
  "jobs steps": "the steps on the page of job $1",
  "messages send": "“Send a message” on job $1",
  "why": "the page of job $1",
  "workflows retry": "“Retry failed steps” on workflow $1",
  "workflows rerun": "“Rerun” on workflow $1",
  "schedules dates": "the schedule's grid",
  "schedules trigger": "“Run now” on the schedule $1",
  "questions list": "the Questions screen",
  "alerts incidents": "the Alerts screen",
  "apps show": "the Applications screen",
  "channels set": "“New channel”",
  "channels test": "“Test” on the channel $1",
};
const FLAGS = {
  "--merge": "a corrected payload",
  "--payload": "a corrected payload",
  "--from": "a start from the step $1",
  "--to-queue": "the queue $1",
  "--keep-steps": "“Keep the completed steps”",
  "--failed-steps repeat": "“Repeat the failed and undone steps”",
  "--failed": "“Start only from steps that failed or were cancelled”",
  "--last-complete": "“The last complete interval”",
};
const PHRASES = [
  [/ \(`\w+` in [^)]*\)/g, ""],
  [/Pass --current-graph/g, "Choose the graph “Current”"],
  [/set allow_partial \(--allow-partial\)/g, "allow a partial result"],
  [/ \(--[\w-]+\)/g, ""],
];

const filled = (text, argument = "") => text?.replace("$1", () => argument).replace(/ on \w+ $|\b(job) ID$/, (all, noun) => (noun ? "the job" : ""));

function flagText(flag) {
  const [name, ...words] = flag.split(" ");
  return FLAGS[flag] ?? filled(FLAGS[name], words.join(" ").replace("STEP", "of your choice"));
}

/** Returns undefined if the dashboard cannot do all that the command line does. */
function controlsText(line) {
  const [command, ...flags] = line.split(/(?:^| )(?=--)/);
  if (command.startsWith("--")) return flags.length ? undefined : flagText(command);
  const [, name, argument] = /^quorate (why|\w+ \w+) ?(.*)$/.exec(command) ?? [];
  const button = filled(COMMANDS[name], argument);
  const choices = flags.map(flagText);
  if (!button || choices.includes(undefined) || (name === "jobs clone" && flags.length)) return undefined;
  return choices.length ? `${button} with ${choices.join(" and ")}` : button;
}

export function onScreen(message) {
  const text = PHRASES.reduce((before, [pattern, phrase]) => before.replace(pattern, phrase), message ?? "");
  return text.replace(/(\b[Rr]un )?`([^`]+)`/g, (all, verb = "", line) => {
    if (!/^(quorate |--)/.test(line)) return `${verb}“${line}”`;
    const controls = controlsText(line);
    if (!controls) return `${verb}“${line}” on the command line`;
    return verb.replace("Run", "Use").replace("run", "use") + controls;
  });
}
