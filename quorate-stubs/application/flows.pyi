from quorate.application.workflow_functions import *

Pause = WaitStep
Whole = SubWorkflowStep
Step = TaskStep
