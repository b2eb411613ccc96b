"""The commands for the declarations of tasks."""

from cluster.machine.base.named_resources import Delete, Put
from cluster.machine.stored.tasks.rows import Declaration


class PutDeclaration(Put[Declaration], array_like=True, frozen=True, gc=False, tag=218):
    pass


class DeleteDeclaration(Delete, array_like=True, frozen=True, gc=False, tag=219):
    pass
