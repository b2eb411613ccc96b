"""What the stored versions of applications say about jobs and definitions.

`applications` stores those versions and needs most other subjects. So the few things that those
subjects read from a version are here.
"""
