"""Builds the Raft configuration from a node's settings, and describes members for the status
API."""

import platform
import sys
from collections.abc import Callable, Mapping
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from typing import Any

from cluster.consensus import Consensus, ConsensusConfig, TlsFiles
from cluster.consensus.members.regions_and_generations import generation_of
from cluster.consensus.regions.switchover_decisions import PREFERRED, REGION
from cluster.consensus.snapshots.snapshotter import LOG_MEMORY_BYTES
from cluster.history.retention.policy import drops_for_space
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LevelSupport
from cluster.settings import Settings
from cluster.vitals.budgets import UNLIMITED, Budgets, volume_bytes
from cluster.vitals.memory import MACHINE, MemoryLimit

LOG_MEMORY_DIVISOR = (
    8  # The log since the last snapshot stays in memory, and may use 1/8 of the limit.
)
LOG_GROWTH_DIVISOR = 12  # A leader waits 1.5 times as long for a snapshot, which gives that 1/8.
LOG_VOLUME_DIVISOR = 32
MERGES = "merges"  # In a node's metadata, its `merge_protocol`.
REPLAY_S = 2.0  # A longer replay of the log is worth an interim snapshot.


@cache
def release() -> str:
    """Return the installed version, or `dev` in a checkout that is not installed."""
    try:
        return version("quorate-scheduler")
    except PackageNotFoundError:
        return "dev"


def merge_protocol() -> str:
    """Return the WebSocket subprotocol for merged submissions. A leader relies on a follower's
    checks only if both run the same release."""
    return f"quorate.submissions.{HIGHEST_LEVEL}.{release()}"


def api_url(meta: Mapping[str, str]) -> str:
    """Return the base URL of a member's API from its handshake metadata, or "" if it is unknown."""
    return f"{'https' if 'tls' in meta else 'http'}://{meta['http']}" if "http" in meta else ""


def members_of(
    consensus: Consensus, node_id: str, own_url: str, *, is_leader: bool
) -> list[dict[str, Any]]:
    """Describe all cluster members as this node sees them, starting with this node."""
    own = {
        "id": node_id,
        "http": own_url,
        "role": consensus.role.name.lower(),
        "connected": True,
        "match_index": consensus.applied_index,
        "last_contact_ms": 0,
        "standing": consensus.status().get("standing", "voter"),
        "python": platform.python_version(),
    }
    others = [
        {
            "id": peer.id,
            "http": api_url(peer.meta) or None,
            "role": "leader" if peer.id == consensus.leader_id else "follower",
            "connected": peer.connected,
            "match_index": peer.match_index if is_leader else None,
            "last_contact_ms": peer.last_contact_ms,
            "standing": peer.standing,
            "python": peer.meta.get("python"),
        }
        for peer in consensus.peers()
    ]
    return [own, *others]


def backup_folder_name(consensus: Consensus) -> str:
    """Return the name of this cluster's folder of backups. Each generation has its own, because the
    previous one may have archived other entries under the same log indexes."""
    generation = generation_of(consensus.term)
    return f"{consensus.cluster_id}-g{generation}" if generation else consensus.cluster_id


def _region_meta(settings: Settings) -> dict[str, str]:
    if not settings.region:
        return {}
    is_preferred = settings.region == settings.preferred_region
    return {REGION: settings.region, **({PREFERRED: "1"} if is_preferred else {})}


def _log_bytes_max(settings: Settings, bound: MemoryLimit) -> int:
    """Return how much log may accumulate between two snapshots on a node of this size."""
    in_memory = bound.limit // LOG_MEMORY_DIVISOR
    on_disk = volume_bytes(settings.data) // LOG_VOLUME_DIVISOR
    return min(in_memory or sys.maxsize, on_disk or sys.maxsize)


def _log_memory_bytes(bound: MemoryLimit, journal_bytes: int) -> int:
    """Return how much memory new log entries may take, or 0 for Raft's own bound. A machine's
    memory is not the node's alone, so it can only lower that bound."""
    share = bound.limit // LOG_GROWTH_DIVISOR
    return 0 if bound.source == MACHINE and share > max(journal_bytes, LOG_MEMORY_BYTES) else share


def history_bytes_max(settings: Settings) -> int:
    return settings.history_max_mb << 20 or UNLIMITED


def budgets_of(settings: Settings, bound: MemoryLimit) -> Budgets:
    return Budgets(
        bound.limit,
        settings.data,
        min(settings.snapshot_journal_mb << 20, _log_bytes_max(settings, bound)),
        history_yields=drops_for_space(settings),
        history_bytes_max=history_bytes_max(settings),
        free_share=settings.history_leaves_free_percent / 100,
    )


def consensus_config(
    settings: Settings, support: LevelSupport, on_fatal: Callable[[str], None], bound: MemoryLimit
) -> ConsensusConfig:
    log_max = _log_bytes_max(settings, bound)
    journal_bytes = min(settings.snapshot_journal_mb << 20, log_max)
    return ConsensusConfig(
        node_id=settings.advertise,
        listen=settings.listen,
        peers=settings.peers,
        join=settings.join,
        data_dir=settings.data,
        cluster_secret=settings.cluster_secret,
        accepted_secret=settings.accepted_cluster_secret,
        tls=TlsFiles(*settings.raft_tls) if settings.raft_tls is not None else None,
        meta={
            "http": settings.advertise_http,
            "version": release(),
            "python": platform.python_version(),
            "name": settings.name,
            **({"tls": "1"} if settings.http_tls_cert is not None else {}),
            **({MERGES: merge_protocol()} if settings.fast_paths else {}),
            **support.meta(),
            **_region_meta(settings),
        },
        fsync=settings.fsync,
        fast_paths=settings.fast_paths,
        heartbeat_ms=settings.heartbeat_ms,
        election_min_ms=settings.election_min_ms,
        election_max_ms=settings.election_max_ms,
        snapshot_journal_bytes=journal_bytes,
        log_memory_bytes=_log_memory_bytes(bound, journal_bytes),
        replay_s=REPLAY_S,
        staggers_snapshots=True,
        trailing_bytes=min(ConsensusConfig.trailing_bytes, log_max // 2),
        past_bytes=settings.past_mb << 20,
        past_age_s=settings.past_hours * 3600,
        on_fatal=on_fatal,
    )
