"""Encrypts tenants' payloads before they enter the log, and decrypts them for authorised readers.

`PayloadSealer` replaces the user data in commands with *envelopes*, which are encrypted JSON
strings. `DataKeys` unwraps each tenant's key. The state machine never decrypts an envelope.
"""
