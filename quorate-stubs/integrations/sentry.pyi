from quorate.contrib.integrations.sentry import *
