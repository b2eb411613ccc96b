from quorate.clients.resources.workflow_events import *
