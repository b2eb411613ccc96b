"""Compares stored work with the versions of applications, and tracks their workers.

Every report on stored work walks it with `stored_work.stored_work`, and asks `fit_verdicts.Judge`
whether a release fits it. The reports differ only in the releases that they ask about:

* The plan asks about the new and the current release. Work that fits only the latter is new harm.
* `apps promote` asks the same about the new release's live pools, and about the previous release.
* `apps show` and `retire` list the work that fits another release, and maybe not the current one.
* The problems and the alert list the work that no live release fits: see `stranded_work`.

A node runs no user code, so a verdict may be "unknown". The plan then lets the SDK decode or replay
the work, a release stays needed, and nothing counts as stranded. `quorate.application.arguments`
explains the contracts on which the verdicts rest.

`code_fit` and `unfit_arguments` steer single assignments. The judge reads what they have decided.
"""
