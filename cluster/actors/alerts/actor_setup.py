"""Builds the actors that evaluate alerts and send notifications."""

from cluster.actors.actor import Actor
from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.actors.alerts.lasting_problems import FindProblems
from cluster.actors.alerts.notification_sender import MAIL_SECONDS, NotificationSender
from cluster.actors.alerts.notification_worker import Notifier
from cluster.actors.alerts.overdue_attempts import OverdueAttempts
from cluster.actors.alerts.question_notifier import QuestionNotifier
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.payloads.encryption_at_rest import Encryption
from cluster.actors.payloads.tenant_key_cache import DataKeys
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.workers.long_polls import PollingWorkers
from cluster.actors.workers.registry import WorkerRegistry
from cluster.clock import Clock
from cluster.history.background_writer import History
from cluster.projections.outcome_counts_for_alerts import OutcomeTracker
from cluster.raft_state import RaftState
from cluster.settings import Settings
from quorate.system.outgoing import AddressRules


def build_sender(
    settings: Settings,
    raft: RaftState,
    clock: Clock,
    data_keys: DataKeys,
    mail_seconds: float = MAIL_SECONDS,
) -> NotificationSender:
    rules = None if settings.alerts_to is None else AddressRules.parse(settings.alerts_to)
    return NotificationSender(
        raft=raft,
        clock=clock,
        encryption=Encryption.of(settings),
        data_keys=data_keys,
        rules=rules,
        mail_seconds=mail_seconds,
    )


def build_alert_actors(
    settings: Settings,
    raft: RaftState,
    proposer: Proposer,
    clock: Clock,
    registry: WorkerRegistry,
    polls: PollingWorkers,
    ready: ReadyQueues,
    history: History,
    *,
    find_problems: FindProblems,
    overdue: OverdueAttempts,
    clear_since_ms: dict[int, int],
) -> list[Actor]:
    """Return the leader's alert actors, and start counting job outcomes on this node."""
    outcomes = OutcomeTracker(lambda: raft.state)
    raft.on_effects(lambda effects, _: outcomes.feed(effects), *outcomes.feeds_on)
    raft.saved_projections.append(outcomes)
    raft.alert_counts = outcomes
    sender = build_sender(settings, raft, clock, proposer.sealer.data_keys)
    return [
        AlertEvaluator(
            raft=raft,
            proposer=proposer,
            clock=clock,
            ready=ready,
            outcomes=outcomes,
            history=history,
            find_problems=find_problems,
            overdue=overdue,
            clear_since_ms=clear_since_ms,
        ),
        QuestionNotifier(raft, proposer, clock),
        Notifier(
            raft=raft,
            proposer=proposer,
            registry=registry,
            polls=polls,
            sender=sender,
            dashboard_url=settings.dashboard_url,
        ),
    ]
