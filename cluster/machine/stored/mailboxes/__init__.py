"""The mailbox of a job: messages to its durable function, its replies, and its published state.

A receive is a wait for events whose names are the topics, each after `TOPIC_PREFIX`. The log entry
that marks a message as received also saves it as the end of that wait, so a crash can neither lose
the message nor deliver it twice. If the function forgets that record, the message is unread again.

A received message stays until the function begins again, because a retry from an earlier step has
to get it once more. The mailbox outlives its job for some days, so that senders can read the
replies and see what was never received.

A message from submit-or-send stores its sender's job, so that `handover` can start that job if the
recipient completes without reading the message.

`Mailboxes` is the table. Each `Mailbox` holds one job's `Message` and `Published` records. The
command `SendMessage` adds a message.
"""
