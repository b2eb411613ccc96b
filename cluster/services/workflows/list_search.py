"""Matches a workflow against the list's `search`, which takes words and the filters of jobs."""

import re
from collections.abc import Sequence
from typing import NamedTuple

from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.workflows.views import WorkflowSummary
from cluster.services.access.key_namespaces import key_as_given
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.bulk.argument_matching import Term, has_arguments

WORD = re.compile(r'(?:"[^"]*"|[^\s"])+')  # A part in quotes may have spaces.


class SearchedWorkflow(NamedTuple):
    """`payload` has the run's arguments, if the caller may see them, and `contract` names them."""

    view: WorkflowSummary
    specs: Sequence[JobSpec]
    payload: bytes
    contract: str

    def matches(self, search: str) -> bool:
        """The whole text must match, or else each of its words."""
        words = [word.replace('"', "") for word in WORD.findall(search)]
        if self._has(search):
            return True
        return words not in ([], [search]) and all(map(self._has, words))

    def _has(self, word: str) -> bool:
        match word.split(":", 1):
            case ["args", term] if self._has_argument(term):
                return True
            case ["name", name] if name in (self.view.name, *(each.name for each in self.specs)):
                return True
            case ["queue", queue] if with_tenant(queue) in self.view.queues:
                return True
            case ["tag", tag] if any(tag in each.tags for each in self.specs):
                return True
        is_id = word.removeprefix("#") == str(self.view.id)
        return is_id or self._has_text(word) or ("=" in word and self._has_argument(word))

    def _has_text(self, word: str) -> bool:
        view = self.view
        run_date = view.logical.texts()["run_date"] if view.logical else ""
        texts = view.name, key_as_given(view.key), run_date, self.payload.decode(errors="replace")
        return any(word.casefold() in text.casefold() for text in texts)

    def _has_argument(self, term: str) -> bool:
        search = has_arguments(self.payload, self.contract, (), [Term.parse(term)])
        return bool(self.payload and run_to_end(search))
