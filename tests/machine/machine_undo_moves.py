"""Generates random bulk actions and their undos."""

from itertools import islice

from machine_values import Move, pick

from cluster.machine import commands as c
from cluster.machine.state import State
from cluster.machine.stored.undo.commands import BeginUndo, Undo


def undoing(state: State, m: Move) -> c.Command:
    """Generates a bulk action or an undo, usually for the newest entry of the undo log."""
    log = state.tables.undo_log
    known = [*log.entries]
    undo_id = known[-1 if m.d % 4 else 0] if known else m.d % 2
    jobs, dead = list(state.tables.jobs), list(state.tables.dead)
    match m.c % 8:
        case 0:
            return BeginUndo("cancel", "ann", ("", "red")[m.a % 2])
        case 1 | 2:
            ids = [pick(jobs, m.a + n) for n in range(1 + m.b % 4)]
            return c.CancelJobs(ids, "enough", undo_id, only_pending=m.c % 8 == 2)
        case 3:
            return c.PurgeDead([pick(dead, m.a), pick(dead, m.b)], undo_id)
        case 4:
            return c.RetryJobs([pick(dead, m.a), pick(dead, m.b)], undo_id=undo_id)
        case 5 if state.tables.schedules:
            return c.DeleteSchedule(state.tables.schedules.keys()[m.a % 2 - 1], 0, undo_id)
        case _:
            pages = [*log.pages.get(undo_id, ()), 99]
            completed = (i for i in range(1, state.next_job_id, 2) if i not in jobs)
            return Undo(undo_id, pages[m.a % len(pages)], [*islice(completed, 20)])
