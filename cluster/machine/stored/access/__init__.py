"""The replicated state of access control: API keys, secrets and single sign-on.

The state machine only stores these rows, and the API authorises requests by reading them. API keys
(`Key`) are stored as hashes. Secrets (`Secret`) are stored encrypted, and the state machine cannot
decrypt them. Invariant: while access control is on, a cluster-wide admin key without expiry exists.
"""
