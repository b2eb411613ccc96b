from quorate.clients.resources.audit_verification import *
