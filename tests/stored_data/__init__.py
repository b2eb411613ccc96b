"""Tests that today's code opens what real releases have stored, and continues their work.

Each file in `archives` holds data folders that a release's own nodes wrote while one of the
`programs` ran on that release's SDK. `make.py` writes these archives, and describes their contents.
An archive is never made again to get a test green, because users cannot make their data again.
"""
