from quorate.application.workflow_functions import *

Output = StepOutput
