"""Evaluates alerts on the leader and sends notifications.

`AlertEvaluator` compares measurements with each alert's threshold. It proposes an incident's
transition together with the jobs that notify people, so a failover neither loses nor recreates a
notification. `Notifier` runs those jobs, and delivers at least once. `QuestionNotifier` uses the
same channels for the questions that durable functions ask people.
"""
