from quorate.clients.resources.audit_verification import *

faults = find_audit_problems
