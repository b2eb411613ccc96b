"""Matches a workflow against the list's `search`, which takes words and the filters of jobs."""

import re
from collections.abc import Collection, Sequence
from typing import NamedTuple

from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.workflows.views import WorkflowSummary
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.tables.notes import Search
from cluster.services.access.key_namespaces import key_as_given
from cluster.services.access.payload_redaction import visible_cause
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.bulk.argument_matching import Term, has_arguments
from cluster.services.jobs.description_and_metadata import build_notes_search
from quorate.wire.parsing.encoded_attributes import is_created_by

WORD = re.compile(r'(?:"[^"]*"|[^\s"])+')  # A part in quotes may have spaces.
NO_GROUPS = (
    "Only failed jobs have a group, so group: finds no workflow. Use error: with a part of the "
    "message."
)


class WorkflowSearch(NamedTuple):
    """`notes` has the parsed form of each word that filters by metadata or description."""

    text: str
    words: list[str]
    notes: dict[str, Search]


def parse_search(text: str) -> WorkflowSearch:
    """Raises ProblemError for a filter that no workflow can match."""
    words = [word.replace('"', "") for word in WORD.findall(text)]
    notes = {word: search for word in words if (search := _parse_filter(word))}
    return WorkflowSearch(text, words, notes)


def _parse_filter(word: str) -> Search | None:
    match word.split(":", 1):
        case ["metadata", pair]:
            return build_notes_search([pair], None)
        case ["description", words]:
            return build_notes_search(None, words)
        case ["group", _]:
            raise ProblemError("validation", NO_GROUPS, pointer="/search")
    return None


class SearchedWorkflow(NamedTuple):
    """`payload` has the run's arguments, if the caller may see them, and `contract` names them.
    `notes` and `errors` come from the run's steps."""

    view: WorkflowSummary
    specs: Sequence[JobSpec]
    payload: bytes
    contract: str
    notes: Collection[bytes]
    errors: Collection[str]

    def matches(self, search: WorkflowSearch) -> bool:
        """The whole text must match, or else each of its words."""
        if self._has(search.text, search):
            return True
        if search.words in ([], [search.text]):
            return False
        return all(self._has(word, search) for word in search.words)

    def _has(self, word: str, search: WorkflowSearch) -> bool:
        if word in search.notes and any(map(search.notes[word].fits, self.notes)):
            return True
        match word.split(":", 1):
            case ["args", term] if self._has_argument(term):
                return True
            case ["name", name] if name in (self.view.name, *(each.name for each in self.specs)):
                return True
            case ["queue", queue] if with_tenant(queue) in self.view.queues:
                return True
            case ["tag", tag] if any(tag in each.tags for each in self.specs):
                return True
            case ["created_by", creator] if self._has_creator(creator):
                return True
            case ["error", text] if self._has_error(text):
                return True
        is_id = word.removeprefix("#") == str(self.view.id)
        return is_id or self._has_text(word) or ("=" in word and self._has_argument(word))

    def _has_creator(self, creator: str) -> bool:
        return any(is_created_by(each.tags, creator) for each in self.specs)

    def _has_error(self, text: str) -> bool:
        return any(text.casefold() in visible_cause(each).casefold() for each in self.errors)

    def _has_text(self, word: str) -> bool:
        view = self.view
        run_date = view.logical.texts()["run_date"] if view.logical else ""
        texts = view.name, key_as_given(view.key), run_date, self.payload.decode(errors="replace")
        return any(word.casefold() in text.casefold() for text in texts)

    def _has_argument(self, term: str) -> bool:
        search = has_arguments(self.payload, self.contract, (), [Term.parse(term)])
        return bool(self.payload and run_to_end(search))
