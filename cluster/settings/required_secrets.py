"""The secrets that a node on a network needs. Each message names all that are missing, so that one
correction is enough."""

from .addresses import SettingsError, is_loopback
from .file_env_and_flags import env_var_of
lazy from . import Settings

SECRET_CHARACTERS_MIN = 16
KEYGEN = "`quorate cluster keygen FOLDER` writes the missing files"
FIRST_KEY = "--access-key-file unless its cluster already has API keys"
SECRET_FILES = ("cluster_secret_file", "encryption_key_file")  # Read with the settings.
KEY_FILES = ("access_key_file", "worker_key_file")  # Read when the node starts.


def missing_files_message(settings: Settings) -> str:
    """Return a message that names the secret files that do not exist, or "" if all exist."""
    missing = [
        f"{key} = {str(getattr(settings, key))!r}"
        for key in (*SECRET_FILES, *KEY_FILES)
        if _is_missing(settings, key)
    ]
    if not missing:
        return ""
    return (
        f"{' and '.join(missing)} cannot be read (No such file or directory): check the path; "
        f"for a new cluster, {KEYGEN}"
    )


def check_secret_files(settings: Settings) -> None:
    """Raise SettingsError if a file that the settings themselves need does not exist."""
    if any(_is_missing(settings, key) for key in SECRET_FILES):
        also = f"; this node also needs {FIRST_KEY}" if needs_stored_keys(settings) else ""
        raise SettingsError(missing_files_message(settings) + also)


def _is_missing(settings: Settings, key: str) -> bool:
    """A file that exists and cannot be read is left to its reader, which says why."""
    path = getattr(settings, key)
    try:
        if path is not None:
            path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def needs_stored_keys(settings: Settings) -> bool:
    """Return whether the node can serve only if its data already has API keys. A joining node gets
    the keys from its cluster."""
    return settings.is_reachable and settings.access_key_file is None and not settings.join


def no_keys_message(settings: Settings) -> str:
    """Return why a node for which `needs_stored_keys` holds cannot run without stored keys."""
    return (
        f"{_reachable(settings, 'http', 'advertise_http')}, so this node requires API keys, but "
        "its cluster has none: needs --access-key-file with the first admin key, or --join to "
        f"become a member of a running cluster; {KEYGEN}"
    )


def check_secrets_on_network(settings: Settings) -> None:
    """Raise SettingsError if other machines can reach the node, and its cluster secret is missing
    or can be guessed."""
    is_protected = settings.cluster_secret is not None or settings.raft_tls is not None
    needs = []
    if not is_protected and _reachable(settings, "listen", "http"):
        needs.append(
            f"--cluster-secret-file (or {env_var_of('cluster_secret')}, or --raft-tls-ca, "
            "--raft-tls-cert and --raft-tls-key)"
        )
    for key in ("cluster_secret", "accepted_cluster_secret"):
        secret = getattr(settings, key)
        if secret is not None and len(secret) < SECRET_CHARACTERS_MIN:
            needs.append(f"at least {SECRET_CHARACTERS_MIN} characters in {key}")
    where = _reachable(settings, "listen", "http", "advertise", "advertise_http")
    if not needs or not where:
        return
    if needs_stored_keys(settings):
        needs.append(FIRST_KEY)
    raise SettingsError(
        f"{where}, so this node needs {', and '.join(needs)}: {KEYGEN}; on one machine, use "
        "loopback, for example 127.0.0.1"
    )


def _reachable(settings: Settings, *keys: str) -> str:
    """Describe the first of these addresses that is not loopback, or return ""."""
    for key in keys:
        if not is_loopback(address := getattr(settings, key)):
            return f"{key} = {address!r} can be reached from other machines"
    return ""
