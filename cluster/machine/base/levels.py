"""What each feature level brought. What follows from levels stands in `cluster.machine.levels`."""

BASE_LEVEL = 2  # of a cluster that was never raised: every release begins there
PROMPT, MANY, REPAIRS, SHARING, CORRECTIONS, LINES, HOLDS, RELAYS, BILLS = range(3, 12)
ISOLATION = 12
BROUGHT: dict[int, str] = {
    BASE_LEVEL: "jobs, workers, schedules, calendars, dead letters",
    PROMPT: "AssignNew: assignments in the entry of the submission",
    MANY: "AssignMany, CompleteMany: jobs and results of many workers in one command",
    REPAIRS: "a job whose worker was lost twice in a row is set aside; BeginLife: a restored "
    "cluster's numbers are none that another life of it has given; SetTimeBack: the way back for a "
    "cluster whose time ran ahead; cron expressions with a year, #L or +; a job that comes back "
    "may expire again; the queue that was idle for longest is forgotten first; what is done to a "
    "schedule may name its version, which none of its name had before; queues and task names "
    "that are paused or bounded",
    SHARING: "keys: who may do what, and who did; jobs that wait for others or follow their end, "
    "also that of the runs of schedules; "
    "workflows; events; locks; breakers; limits on what runs at a time and what starts in a time; "
    "AssignRun: runs that are assigned by the entry that begins them; "
    "SubmitMixed: like jobs of several priorities in one group; "
    "attempts that put their job off or leave a checkpoint; alerts",
    CORRECTIONS: "a job keeps its place under a limit when its cost is corrected; the ended "
    "workflows of a deleted tenant are forgotten; what a limit on one value of a key does not say "
    "holds as for all values; conditions on what steps returned, and timeouts of workflows; steps "
    "for each item tell the tag of their jobs, and steps that begin at one time get no more than "
    "64 MiB; a lost worker is no failure of its jobs while others may have taken it down",
    LINES: "jobs that need a lock stand in line apart by their keys and by what they need of a "
    "worker: one that cannot start holds up none that can",
    HOLDS: "what a job holds, it holds until its attempt has really ended; a workflow whose graph "
    "makes up for a failure has not failed; steps of workflows, and what undoes them, are followed "
    "by others as jobs are; incidents have names that no other cluster gives; NoteDelivery: "
    "whether a channel works; a schedule remembers its last success, however many runs have "
    "failed since; what is said of the tasks of one tenant; a share of the audit trail for each",
    RELAYS: "batches of jobs that relays bring from databases are known for as long as they are "
    "needed, not for a day; of the jobs with a unique key one waits for the other, with the newest "
    "payload; check-ins of work that runs elsewhere; hooks and rules: jobs that deliveries "
    "of others, and events, begin",
    BILLS: "attempts of which their worker cannot say any more how long they had a slot pay for no "
    "more slots than it has, also when they are cancelled; the undo of a replay waits for that of "
    "a later cancellation; where fewer than 40 may start in a period, late ones are made up for; "
    "the audit trail shows all that a limit says; an undo gives jobs back their place in line",
    ISOLATION: "each tenant has a guaranteed share of every table, and its deletion leaves nothing "
    "behind; 10,000 tenants; rules, hooks, check-ins, channels and questions are encrypted; "
    "secrets bound to tasks; declared task options; events are delivered once and kept for the "
    "functions that are entitled to them; fencing tokens grow through restores; durable functions "
    "have mailboxes, clean-up steps and a larger limit for results on disk; AssignSubmitted: "
    "single jobs share their assignment",
}
