"""Replaces pysyncobj's unused encryption module with a stub. Import this before pysyncobj.

The real module imports `cryptography`, which costs each node 2 MiB and 60 ms.
"""

import sys
from types import ModuleType

_NAME = "pysyncobj.encryptor"
_encryptor = ModuleType(_NAME, "A stub without encryption.")
vars(_encryptor).update(HAS_CRYPTO=False, getEncryptor=None)
sys.modules.setdefault(_NAME, _encryptor)
