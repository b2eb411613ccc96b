"""Import this module to make `quorate://` a broker and a result backend of Celery.

The code is in `quorate.contrib.broker`.
"""

import quorate.contrib.broker  # noqa: F401
