"""Lists the messages of submit-or-send that no job will read, with one entry for each queue."""

from collections import defaultdict

from cluster.actors.node_parts import NodeParts
from cluster.services.problems.finding import Finding, Findings, counted, stored


def undelivered_messages(node: NodeParts) -> Findings:
    """Messages by id or by key are left out, because a second click on "approve" stays unread."""
    tables = node.raft.state.tables
    counts = defaultdict[str, dict[int, int]](dict)
    for mailbox in [*tables.mailboxes.by_job.values()]:
        unread = () if mailbox.job_id in tables.jobs else mailbox.unread.values()
        if count := sum(each.follows_key for each in unread):
            counts[mailbox.queue][mailbox.job_id] = count
        yield None
    for queue, by_job in counts.items():
        yield Finding(
            "messages_undelivered",
            (queue,),
            stored(queue),
            {"messages": counted(sum(by_job.values()), "message"), "job": str(max(by_job))},
            queues=(queue,),
        )
