"""Keeps every import path that a release of Quorate has had.

Importing an old name gives the same module object as importing the current name. Type checkers do
not run this code; the folder `quorate-stubs` gives them the old names that programs use.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec

TYPE_CHECKING = False  # `typing` is not imported, because every program loads this module.
if TYPE_CHECKING:
    from types import CodeType, ModuleType

# Old name -> new name. An entry for a package covers its submodules. Entries are applied
# repeatedly, so a new name can be the old name of another entry.
MOVED: dict[str, str] = {
    "quorate.app": "quorate.application.app",
    "quorate.application.annotations": "quorate.application.lazy_annotations",
    "quorate.application.attempts.endless": "quorate.clients.endless",
    "quorate.application.attempts.forks": "quorate.application.attempts.forked_children",
    "quorate.application.attempts.offspring": "quorate.clients.offspring",
    "quorate.application.attempts.steps": "quorate.application.attempts.checkpoints",
    "quorate.application.binding": "quorate.application.payload_binding",
    "quorate.application.carriers": "quorate.application.scheduler_lookup",
    "quorate.application.declared": "quorate.application.declaration_sync",
    "quorate.application.definitions": "quorate.application.definition_checks",
    "quorate.application.durable.called": "quorate.application.durable.child_calls",
    "quorate.application.durable.clean_up": "quorate.application.durable.cleanup_detection",
    "quorate.application.durable.decisions": "quorate.application.durable.recorded_decisions",
    "quorate.application.durable.function": "quorate.application.durable.function_attempt",
    "quorate.application.durable.http_values": "quorate.application.durable.http_error_values",
    "quorate.application.durable.idle": "quorate.application.durable.idle_detection",
    "quorate.application.durable.names": "quorate.application.durable.step_names",
    "quorate.application.durable.past": "quorate.application.durable.step_journal",
    "quorate.application.durable.plain": "quorate.application.durable.blocking_calls",
    "quorate.application.durable.raised": "quorate.application.durable.saved_errors",
    "quorate.application.durable.recall": "quorate.application.durable.replay_order",
    "quorate.application.durable.results": "quorate.application.durable.step_results",
    "quorate.application.durable.sending": "quorate.application.durable.stream_chunks",
    "quorate.application.durable.store": "quorate.application.durable.step_store",
    "quorate.application.durable.timers": "quorate.application.durable.asyncio_timeouts",
    "quorate.application.durable.tries": "quorate.application.durable.step_retries",
    "quorate.application.durable.unawaited": "quorate.application.durable.unawaited_calls",
    "quorate.application.durable.unsaved": "quorate.application.durable.unsaved_error_fields",
    "quorate.application.flows": "quorate.application.workflow_functions",
    "quorate.application.hooks": "quorate.application.lifecycle_hooks",
    "quorate.application.keyed": "quorate.application.computed_keys",
    "quorate.application.kinds": "quorate.application.task_kinds",
    "quorate.application.only_jobs": "quorate.application.unsupported_options",
    "quorate.application.reactions": "quorate.application.declared_rules",
    "quorate.application.undoing": "quorate.application.compensation",
    "quorate.application.watchers": "quorate.application.observers",
    "quorate.attempts": "quorate.application.attempts",
    "quorate.batching": "quorate.clients.batching",
    "quorate.calendar_files": "quorate.cli.calendar_files",
    "quorate.celery": "quorate.contrib.celery",
    "quorate.children": "quorate.cli.children",
    "quorate.cli.access.verbs": "quorate.cli.access.commands",
    "quorate.cli.answers": "quorate.cli.request_commands",
    "quorate.cli.calendar_files.mail": "quorate.cli.calendar_files.eml_calendars",
    "quorate.cli.calendar_files.table": "quorate.cli.calendar_files.csv_holidays",
    "quorate.cli.children": "quorate.cli.child_processes",
    "quorate.cli.cluster.actuator": "quorate.cli.cluster.autoscaler",
    "quorate.cli.cluster.verbs": "quorate.cli.cluster.commands",
    "quorate.cli.documents": "quorate.cli.config_files",
    "quorate.cli.drill": "quorate.contrib.drill.cli",
    "quorate.cli.following": "quorate.cli.log_streaming",
    "quorate.cli.irreversible": "quorate.cli.countdown",
    "quorate.cli.jobs.needs": "quorate.cli.jobs.job_options",
    "quorate.cli.jobs.verbs": "quorate.cli.jobs.commands",
    "quorate.cli.mcp": "quorate.contrib.mcp.server",
    "quorate.cli.mcp_tools": "quorate.contrib.mcp.mcp_tools",
    "quorate.cli.offline": "quorate.cli.offline_commands",
    "quorate.cli.one_by_one": "quorate.cli.bulk_actions",
    "quorate.cli.outbox": "quorate.contrib.outbox.cli",
    "quorate.cli.pages": "quorate.cli.pagination",
    "quorate.cli.past": "quorate.cli.incidents",
    "quorate.cli.processes.first_process": "quorate.cli.processes.worker_supervisor",
    "quorate.cli.processes.metrics": "quorate.cli.processes.metrics_options",
    "quorate.cli.processes.offline": "quorate.cli.processes.module_runner",
    "quorate.cli.processes.parent": "quorate.cli.processes.parent_death",
    "quorate.cli.schedules.file": "quorate.cli.schedules.definition_file",
    "quorate.cli.schedules.import_command": "quorate.contrib.importers.cli.import_command",
    "quorate.cli.schedules.import_files": "quorate.contrib.importers.cli.import_files",
    "quorate.cli.schedules.import_formats": "quorate.contrib.importers.cli.import_formats",
    "quorate.cli.schedules.import_report": "quorate.contrib.importers.cli.import_report",
    "quorate.cli.schedules.importing": "quorate.contrib.importers.cli.importing",
    "quorate.cli.schedules.verbs": "quorate.cli.schedules.commands",
    "quorate.cli.simple": "quorate.cli.generic_commands",
    "quorate.cli.started": "quorate.cli.triggered_job_options",
    "quorate.cli.templates.define": "quorate.cli.templates.file_sync",
    "quorate.cli.templates.running": "quorate.cli.templates.instantiate",
    "quorate.cli.templates.verbs": "quorate.cli.templates.commands",
    "quorate.client": "quorate.clients.client",
    "quorate.clients.connection.blocked_loops": "quorate.clients.connection.blocking_call_warning",
    "quorate.clients.connection.line": "quorate.clients.connection.loop_connections",
    "quorate.clients.connection.loops": "quorate.clients.connection.per_loop_storage",
    "quorate.clients.connection.paths": "quorate.clients.connection.url_paths",
    "quorate.clients.connection.patience": "quorate.clients.connection.retry_time",
    "quorate.clients.connection.repeated": "quorate.clients.connection.retry_conflicts",
    "quorate.clients.connection.sockets": "quorate.clients.connection.blocking_sockets",
    "quorate.clients.endless": "quorate.clients.deadlock_detection",
    "quorate.clients.files": "quorate.clients.atomic_files",
    "quorate.clients.foreign": "quorate.clients.custom_codecs",
    "quorate.clients.offspring": "quorate.clients.child_jobs",
    "quorate.clients.pages": "quorate.clients.pagination",
    "quorate.clients.resources.pieces": "quorate.clients.resources.job_streams",
    "quorate.clients.store_names": "quorate.clients.large_value_file_names",
    "quorate.clients.texts.hidden_records": "quorate.clients.texts.log_masking",
    "quorate.clients.texts.log_lines": "quorate.clients.texts.log_formats",
    "quorate.clients.texts.secret_forms": "quorate.clients.texts.secret_encodings",
    "quorate.clients.waiting": "quorate.clients.wait_for_many",
    "quorate.connection": "quorate.clients.connection",
    "quorate.context": "quorate.application.context",
    "quorate.contrib.celery.builtin": "quorate.contrib.celery.canvas_jobs",
    "quorate.contrib.celery.graph": "quorate.contrib.celery.canvas_submission",
    "quorate.contrib.celery.ids": "quorate.contrib.celery.task_ids",
    "quorate.contrib.celery.limits": "quorate.contrib.celery.rate_limits",
    "quorate.contrib.celery.local": "quorate.contrib.celery.eager_execution",
    "quorate.contrib.celery.lookup": "quorate.contrib.celery.state_lookup",
    "quorate.contrib.celery.plans": "quorate.contrib.celery.canvas_plans",
    "quorate.contrib.celery.records": "quorate.contrib.celery.state_records",
    "quorate.contrib.django.calls": "quorate.contrib.django.task_payloads",
    "quorate.contrib.django.project": "quorate.contrib.django.worker_app",
    "quorate.contrib.django.running": "quorate.contrib.django.task_execution",
    "quorate.contrib.drill.announcement": "quorate.contrib.drill.marker_job",
    "quorate.contrib.drill.books": "quorate.contrib.drill.restored_counts",
    "quorate.contrib.drill.cleaning": "quorate.contrib.drill.cleanup",
    "quorate.contrib.drill.command": "quorate.contrib.drill.leader_commands",
    "quorate.contrib.drill.compare": "quorate.contrib.drill.job_comparison",
    "quorate.contrib.drill.crew": "quorate.contrib.drill.worker_pool",
    "quorate.contrib.drill.dr": "quorate.contrib.drill.disaster_recovery",
    "quorate.contrib.drill.engine": "quorate.contrib.drill.runner",
    "quorate.contrib.drill.journal": "quorate.contrib.drill.attempt_journal",
    "quorate.contrib.drill.region": "quorate.contrib.drill.restored_cluster",
    "quorate.contrib.drill.scene": "quorate.contrib.drill.drill_context",
    "quorate.contrib.drill.script": "quorate.contrib.drill.base",
    "quorate.contrib.engines.dask.there": "quorate.contrib.engines.dask.remote_code",
    "quorate.contrib.engines.leftovers": "quorate.contrib.engines.orphan_cleanup",
    "quorate.contrib.engines.lives": "quorate.contrib.engines.external_runs",
    "quorate.contrib.engines.places": "quorate.contrib.engines.engine_checks",
    "quorate.contrib.engines.spoken": "quorate.contrib.engines.stdout_protocol",
    "quorate.contrib.engines.transcript": "quorate.contrib.engines.output_parser",
    "quorate.contrib.importers.documents": "quorate.contrib.importers.yaml_documents",
    "quorate.contrib.importers.kubernetes_values": "quorate.contrib.importers.kubernetes_environment",
    "quorate.contrib.importers.matching": "quorate.contrib.importers.reimport_matching",
    "quorate.contrib.importers.pickled": "quorate.contrib.importers.safe_pickle",
    "quorate.contrib.importers.planned": "quorate.contrib.importers.import_plan",
    "quorate.contrib.outbox.addresses": "quorate.contrib.outbox.database_urls",
    "quorate.contrib.outbox.claims": "quorate.contrib.outbox.row_claims",
    "quorate.contrib.outbox.handing_over": "quorate.contrib.outbox.batch_submission",
    "quorate.contrib.outbox.lanes": "quorate.contrib.outbox.deferred_rows",
    "quorate.contrib.outbox.sessions": "quorate.contrib.outbox.sqlalchemy_sessions",
    "quorate.contrib.outbox.waking": "quorate.contrib.outbox.relay_wakeup",
    "quorate.contrib.outbox.written": "quorate.contrib.outbox.outbox_handles",
    "quorate.contrib.tables.kinds": "quorate.contrib.tables.column_types",
    "quorate.contrib.tables.places": "quorate.contrib.tables.table_addresses",
    "quorate.contrib.tables.rows": "quorate.contrib.tables.row_conversion",
    "quorate.contrib.tables.stores": "quorate.contrib.tables.database_connection",
    "quorate.current_job": "quorate.clients.current_job",
    "quorate.delegation": "quorate.contrib.engines",
    "quorate.django": "quorate.contrib.django",
    "quorate.drill": "quorate.contrib.drill",
    "quorate.durable": "quorate.application.durable",
    "quorate.durations": "quorate.clients.durations",
    "quorate.embedding": "quorate.worker.embedding",
    "quorate.executors.confinement": "quorate.executors.sandbox",
    "quorate.executors.container": "quorate.contrib.engines.executors.container",
    "quorate.executors.dask": "quorate.contrib.engines.executors.dask",
    "quorate.executors.delegated": "quorate.contrib.engines.executors.delegated",
    "quorate.executors.delegated_function": "quorate.contrib.engines.executors.delegated_function",
    "quorate.executors.job_threads": "quorate.clients.job_threads",
    "quorate.executors.kubernetes": "quorate.contrib.engines.executors.kubernetes",
    "quorate.executors.measuring": "quorate.executors.cpu_time",
    "quorate.executors.process_wire": "quorate.executors.process_messages",
    "quorate.executors.ray": "quorate.contrib.engines.executors.ray",
    "quorate.executors.thread_call": "quorate.application.durable.thread_call",
    "quorate.files": "quorate.clients.files",
    "quorate.foreign": "quorate.clients.foreign",
    "quorate.handle": "quorate.clients.handle",
    "quorate.integrations": "quorate.contrib.integrations",
    "quorate.large_outputs": "quorate.clients.large_outputs",
    "quorate.large_payloads": "quorate.clients.large_payloads",
    "quorate.outbox": "quorate.contrib.outbox",
    "quorate.pages": "quorate.clients.pages",
    "quorate.payloads": "quorate.clients.payloads",
    "quorate.releases": "quorate.clients.releases",
    "quorate.requests": "quorate.clients.requests",
    "quorate.resources": "quorate.clients.resources",
    "quorate.schedule_files": "quorate.contrib.importers",
    "quorate.schedule_options": "quorate.clients.schedule_options",
    "quorate.secret": "quorate.clients.secret",
    "quorate.store_names": "quorate.clients.store_names",
    "quorate.submission_watchers": "quorate.clients.submission_watchers",
    "quorate.sync": "quorate.clients.sync",
    "quorate.sync_types": "quorate.clients.sync_types",
    "quorate.tables": "quorate.contrib.tables",
    "quorate.tasks": "quorate.application.tasks",
    "quorate.testing.declaring": "quorate.testing.declaration_sync",
    "quorate.testing.everywhere": "quorate.testing.all_applications",
    "quorate.testing.places": "quorate.testing.source_locations",
    "quorate.testing.running": "quorate.testing.attempt_runner",
    "quorate.testing.script": "quorate.testing.mocked_steps",
    "quorate.testing.simulation.clock": "quorate.testing.simulation.node_clock",
    "quorate.testing.simulation.clocks": "quorate.testing.simulation.patched_time",
    "quorate.testing.simulation.late": "quorate.testing.simulation.deferred_replication",
    "quorate.testing.simulation.ledger": "quorate.testing.simulation.replicated_log",
    "quorate.testing.simulation.mocked": "quorate.testing.simulation.aiohttp_mocks",
    "quorate.testing.simulation.pace": "quorate.testing.simulation.slow_test_detection",
    "quorate.testing.simulation.replacing": "quorate.testing.simulation.monkeypatching",
    "quorate.testing.simulation.shared": "quorate.testing.simulation.shared_applications",
    "quorate.testing.simulation.stalls": "quorate.testing.simulation.stall_detection",
    "quorate.testing.simulation.surroundings": "quorate.testing.simulation.process_patches",
    "quorate.testing.stub": "quorate.testing.stub_context",
    "quorate.texts": "quorate.clients.texts",
    "quorate.transport": "quorate.clients.transport",
    "quorate.uploads": "quorate.clients.uploads",
    "quorate.views": "quorate.clients.views",
    "quorate.waiting": "quorate.clients.waiting",
    "quorate.watchers": "quorate.application.watchers",
    "quorate.wire.installed": "quorate.wire.package_versions",
    "quorate.wire.kept_log": "quorate.wire.log_archive",
    "quorate.wire.late_certificates": "quorate.wire.lazy_certificates",
    "quorate.wire.many_jobs": "quorate.wire.bulk_operations",
    "quorate.wire.outgoing.addresses": "quorate.wire.outgoing.address_rules",
    "quorate.wire.outgoing.pieces": "quorate.wire.outgoing.file_transfer",
    "quorate.wire.own_folders": "quorate.wire.temp_folders",
    "quorate.wire.parsing.growing": "quorate.wire.parsing.appended_text",
    "quorate.wire.parsing.labels": "quorate.wire.parsing.name_validation",
    "quorate.wire.parsing.limits": "quorate.wire.parsing.size_limits",
    "quorate.wire.parsing.markers": "quorate.wire.parsing.secret_markers",
    "quorate.wire.parsing.moments": "quorate.wire.parsing.timestamps",
    "quorate.wire.parsing.moments_of_day": "quorate.wire.parsing.past_timestamps",
    "quorate.wire.parsing.nesting": "quorate.wire.parsing.nesting_depth",
    "quorate.wire.parsing.origins": "quorate.wire.parsing.payload_trace",
    "quorate.wire.parsing.payload": "quorate.wire.parsing.payload_flags",
    "quorate.wire.parsing.references": "quorate.wire.parsing.secret_references",
    "quorate.wire.parsing.searching": "quorate.wire.parsing.marker_search",
    "quorate.wire.parsing.secret_addresses": "quorate.wire.parsing.secrets_in_urls",
    "quorate.wire.parsing.switches": "quorate.wire.parsing.booleans",
    "quorate.wire.parsing.text": "quorate.wire.parsing.text_encodings",
    "quorate.wire.parsing.timing": "quorate.wire.parsing.cron",
    "quorate.wire.parsing.traces": "quorate.wire.parsing.trace_ids",
    "quorate.wire.parsing.variables": "quorate.wire.parsing.env_values",
    "quorate.wire.placeholders": "quorate.wire.template_parameters",
    "quorate.wire.rules": "quorate.wire.cross_field_rules",
    "quorate.wire.started": "quorate.wire.triggered_jobs",
    "quorate.wire.store": "quorate.wire.large_value_store",
    "quorate.worker.bound": "quorate.worker.built_in_tasks",
    "quorate.worker.costs": "quorate.worker.cost_reports",
    "quorate.worker.descriptors": "quorate.worker.descriptor_leaks",
    "quorate.worker.embedding.home": "quorate.worker.embedding.data_folder",
    "quorate.worker.endings": "quorate.worker.attempt_outcomes",
    "quorate.worker.failed": "quorate.worker.shutdown_errors",
    "quorate.worker.finder": "quorate.worker.leader_finder",
    "quorate.worker.function_port": "quorate.worker.durable_job_services",
    "quorate.worker.hold": "quorate.worker.job_lease",
    "quorate.worker.leftovers": "quorate.contrib.engines.leftovers",
    "quorate.worker.pieces": "quorate.worker.chunk_outbox",
    "quorate.worker.poll": "quorate.worker.long_poll_link",
    "quorate.worker.port": "quorate.worker.job_reporting",
    "quorate.worker.resources": "quorate.worker.resource_labels",
    "quorate.worker.running": "quorate.worker.running_attempt",
    "quorate.worker.steps": "quorate.worker.step_store",
    "quorate.worker.store_sweep": "quorate.worker.store_garbage_collection",
    "quorate.worker.stream": "quorate.worker.websocket_link",
    "quorate.worker.time_limits": "quorate.worker.shutdown_timeouts",
    "quorate.worker.trouble": "quorate.worker.outage_log",
    "quorate.worker.waking": "quorate.worker.function_wakeups",
}
# Second names of modules. Unlike the old names in MOVED, they never appear in stored data.
SHORT_NAMES: dict[str, str] = {
    "quorate.backups": "quorate.resources.backups",
    "quorate.calendars": "quorate.resources.calendars",
    "quorate.clock": "quorate.resources.clock",
    "quorate.debug": "quorate.resources.debug",
    "quorate.members": "quorate.resources.members",
    "quorate.parsing": "quorate.wire.parsing",
    "quorate.schedule_views": "quorate.wire.schedules",
    "quorate.schedules": "quorate.resources.schedules",
}
# Modules whose code is now part of another module.
MERGED: dict[str, str] = {
    "quorate.application.awaited": "quorate.application.tasks",
    "quorate.application.edges": "quorate.application.workflow_functions",
    "quorate.cli.cluster.turns": "quorate.cli.cluster.autoscaler",
    "quorate.cli.processes.first_steps": "quorate.cli.processes.dev_cluster",
    "quorate.contrib.celery.losses": "quorate.contrib.celery.lifecycle",
    "quorate.contrib.celery.models": "quorate.contrib.celery.registry",
    "quorate.contrib.celery.soft_limit": "quorate.contrib.celery.execution",
    "quorate.contrib.django.commits": "quorate.contrib.django.backend",
    "quorate.contrib.django.discovery": "quorate.contrib.django.task_payloads",
    "quorate.contrib.engines.containers.logins": "quorate.contrib.engines.containers.engine",
    "quorate.contrib.engines.kubernetes.pods": "quorate.contrib.engines.kubernetes.engine",
    "quorate.contrib.importers.contents": "quorate.contrib.importers.reimport_matching",
    "quorate.contrib.outbox.patience": "quorate.contrib.outbox.connection",
    "quorate.testing.memory_loop": "quorate.testing.memory_node",
    "quorate.testing.timers": "quorate.testing.stub_context",
    "quorate.wire.parsing.cron.zone_hints": "quorate.wire.parsing.cron.zones",
    "quorate.worker.alarm": "quorate.worker.runner",
    "quorate.worker.common_task": "quorate.worker.job_tasks",
    "quorate.worker.measures": "quorate.worker.report_queue",
    "quorate.worker.store_index": "quorate.worker.store_garbage_collection",
    "quorate.worker.store_outage": "quorate.worker.output_store",
    "quorate.worker.thread_calls": "quorate.worker.watchdog",
}
_FORWARD = MOVED | SHORT_NAMES | MERGED
_BACKWARD = {new: old for old, new in MOVED.items()}


def current_name(module: str) -> str:
    """Returns the name that a module has today. Other names are returned unchanged."""
    return _follow(module, _FORWARD)


def stored_name(module: str) -> str:
    """Returns the name that a module had before it moved. Use it wherever a module's name is stored
    or sent, so that workers of older releases find the module."""
    return _follow(module, _BACKWARD)


def _follow(name: str, table: dict[str, str]) -> str:
    prefix = name
    while prefix.startswith("quorate."):
        if prefix in table:
            prefix = name = table[prefix] + name[len(prefix) :]
        else:
            prefix = prefix.rpartition(".")[0]
    return name


class _AliasSpec(ModuleSpec):
    """The spec of an old name. It is also its own loader."""

    def __init__(self, name: str, real: ModuleSpec) -> None:
        super().__init__(name, self, origin=real.origin)  # type: ignore[arg-type]
        self.real = real
        self.submodule_search_locations = real.submodule_search_locations

    @property
    def parent(self) -> str | None:
        """`python -m` resolves the module's relative imports against this package."""
        return self.real.parent

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = import_module(self.real.name)
        self.real = module.__spec__ or self.real
        return module

    def exec_module(self, module: ModuleType) -> None:
        """The module has already run. The import system has replaced its spec; this restores it."""
        module.__spec__ = self.real

    def get_code(self, name: str) -> CodeType:
        """Returns the code that `python -m` runs."""
        code: CodeType = self.real.loader.get_code(self.real.name)  # type: ignore[union-attr]
        return code


class _AliasFinder:
    """The import hook for old names. It must precede Python's own finders, which would load a
    second copy of a moved submodule."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        current = current_name(name)
        if current == name:
            return None
        from importlib.util import find_spec

        real = find_spec(current)
        return None if real is None else _AliasSpec(name, real)


def install() -> None:
    """Makes the old names importable. The package calls this when it is imported."""
    if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _AliasFinder())
