"""The method `erase` of `client.jobs` and `client.workflows`."""

from collections.abc import Iterable, Mapping

from ...errors import OutcomeUnknown
from ...wire.erasures import ERASE_SECONDS, EraseAnswer
from ..batch_reader import BatchReader
from .base import Resource


class Erasable[V](Resource[V]):
    """A resource whose ended items can be erased."""

    async def erase(
        self,
        ids: Iterable[str] | None = None,
        *,
        metadata: Mapping[str, str] | None = None,
        tenant: str | None = None,
        dry_run: bool = False,
        descendants: bool = False,
        keep_descendants: bool = False,
    ) -> EraseAnswer:
        """Erases ended work with all its values and children, by ids or by metadata. This needs the
        role admin and cannot be undone. Check `complete` in the result: work that is unfinished,
        needed or shared stays, and is listed in `left`. With an API key that has no tenant,
        `tenant` names the tenant in which `metadata` is searched. The work that the selected jobs
        have submitted is `left` too, unless you erase it with `descendants=True` or keep it with
        `keep_descendants=True`, which lists it in `related`."""
        body: dict[str, object] = {"dry_run": dry_run}
        if descendants:
            body["descendants"] = True
        if keep_descendants:
            body["keep_descendants"] = True
        if ids is not None:
            body["ids"] = [ids] if isinstance(ids, str) else [*ids]
        if metadata is not None:
            body["filter"] = {"metadata": dict(metadata), "tenant": tenant}
        elif tenant is not None:
            raise TypeError("tenant= requires metadata=; omit it to erase by ids")
        path = f"/v1/{self.path}/erase"
        # A second try would not list what the first has left behind.
        try:
            return await self._request(
                EraseAnswer, "POST", path, body, replayable=dry_run, answer_seconds=ERASE_SECONDS
            )
        except OutcomeUnknown as error:
            message = "the cluster did not confirm the erasure; erase again, which is safe"
            raise OutcomeUnknown(message, status=error.status) from error
        finally:
            BatchReader.erasures += 1
