from quorate.contrib.integrations.opentelemetry import *
