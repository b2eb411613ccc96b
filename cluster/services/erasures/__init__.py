"""Erases ended jobs and workflows on request.

`selection` finds the work and its children, with the searches in `job_search`. `decision` says what
must stay, `related_work` finds descendants and schedules, `large_files` handles the external store,
and `erasing` proposes the commands.
"""
